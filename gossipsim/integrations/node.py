"""What all integrations share: one :class:`~gossipsim.Decentralized` per training, and each rank's checkpoint file."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

import fsspec
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from gossipsim.integrations.averages import FoundAverages, name_by_class
from gossipsim.integrations.own_loop import Decentralized
from gossipsim.integrations.own_loop.agreement import list_trainable_names
from gossipsim.integrations.own_loop.model_hooks import list_held_models, warn_own_weights
from gossipsim.integrations.own_loop.optimizers import join_optimizers, list_members, unwrap_optimizer
from gossipsim.integrations.own_loop.saved_state import unpack_state
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config import ConfigError
from gossipsim.spec.given import is_instance
from gossipsim.spec.objects.optimizers import list_parameters
from gossipsim.utils.attributes import get_attributes
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.spelling import get_spelling, use_spelling
from gossipsim.utils.text import format_install_hint

State = dict[str, Any]


@contextmanager
def require_package(package: str) -> Iterator[None]:
    """A context for the imports of a framework, which adds the command that installs it to an ImportError."""
    try:
        yield
    except ImportError as error:
        remedy = f"install it with: {format_install_hint(package)}"
        raise ImportError(f"this integration needs the package {package} ({error}); {remedy}") from error


def warn_synchronization(setting: str, remedy: str) -> None:
    """Warns about a setting that leaves the results correct, but takes away the speed of gossip."""
    text = f"{setting}: all ranks wait for each other in every step, which defeats gossip; {remedy}"
    warn_caller([WarningText("global-synchronization", text)])


class FrameworkNode:
    """This rank's node in a framework that would otherwise use DDP.

    Args:
        settings: Keyword arguments of :class:`~gossipsim.Decentralized`.

    Attributes:
        gossip: That of the present or the last training. None before the first.
        is_interrupted: Whether an error has ended it, so that the model has this node's weights.
        resumed_state: This rank's state in a checkpoint that has been read, until :meth:`resume`.

    Raises:
        ConfigError: A setting is unknown, or does not work in a framework.
    """

    def __init__(self, settings: Mapping[str, Any]) -> None:
        if problems := list(_find_setting_problems(settings)):
            raise ConfigError(problems)
        self.gossip: Decentralized | None = None
        self.is_interrupted = False
        self.resumed_state: State | None = None
        self._settings = dict(settings)
        self._scaler: Any = None
        self._averages: FoundAverages | None = None
        self._own_ranks: Any = None  # the process group within this node
        self._ddp_parameters: set[int] | None = None  # the ids of those whose gradients DDP averages within the node
        self._owns_loop = False
        self._optimizers: list[Optimizer] = []  # as the framework has passed them at the start
        self._trained: set[int] = set()  # the ids of the parameters that the optimizers may train without a restart

    @property
    def is_training(self) -> bool:
        return self.gossip is not None and not self.gossip.is_closed

    def join_own_ranks(self, model: nn.Module, **ddp_options: Any) -> nn.Module:
        """The model within DDP among the ranks of this node, if `group` has several ranks per node. Collective.

        Raises:
            ConfigError: The groups of the ranks differ in size, or the model is sharded.
        """
        group = self._settings.get("group")
        trainable = [p for p in model.parameters() if p.requires_grad]
        if group is None or not trainable:
            return model
        if any(is_instance(p, "torch.distributed.tensor", "DTensor") for p in trainable):
            raise ConfigError(["model: the framework cannot save its shards; use Decentralized in your own loop"])
        if self._own_ranks is None:
            self._own_ranks = _create_node_group(group, trainable[0].device)
        if self._own_ranks.size() == 1:
            return model
        if list_held_models(model):
            raise ConfigError(["model: DDP within a node needs one forward method that calls all trained models"])
        self._ddp_parameters = set(map(id, trainable))
        return nn.parallel.DistributedDataParallel(model, process_group=self._own_ranks, **ddp_options)

    def start(
        self, model: nn.Module, optimizers: Sequence[Optimizer], *, ranks: int, scaler: Any, owns_loop: bool
    ) -> Decentralized:
        """Connects the ranks. Collective.

        Args:
            ranks: Number of processes among which the framework splits the data.
            scaler: Its GradScaler, or None.
            owns_loop: Whether the framework runs the loop, with equally many steps on all ranks.

        Raises:
            ConfigError: The settings do not fit the model or the framework.
        """
        self.abort()
        gossip = Decentralized(model, list(optimizers), **self._settings)
        self.gossip = gossip
        self.is_interrupted = False
        self._scaler = scaler
        node_size = 1 if self._own_ranks is None else self._own_ranks.size()
        if problems := list(_find_framework_problems(gossip, node_size, ranks, owns_loop=owns_loop)):
            self.abort()
            raise ConfigError(problems)
        self._owns_loop = owns_loop
        self._optimizers = list(optimizers)
        self._note_training(gossip)
        self._averages = FoundAverages(model)
        gossip.track(self._averages)
        norms = [module for module in model.modules() if isinstance(module, nn.SyncBatchNorm)]
        if gossip.nodes > 1 and any(norm.process_group is None for norm in norms):
            warn_synchronization("SyncBatchNorm", "use plain BatchNorm, or give it the process group within a node")
        return gossip

    def track(self, candidates: Iterable[object]) -> None:
        """Adds the modules among these objects to the node's state."""
        if self.gossip is not None and self.is_training:
            self.gossip.track(*(module for module in candidates if isinstance(module, nn.Module)))

    def track_attributes(self, owners: Sequence[object]) -> None:
        """Adds the modules and the moving averages that objects such as callbacks have to the node's state."""
        self.track(value for owner in owners for value in get_attributes(owner).values())
        self.search(name_by_class(owners))

    def search(self, owners: Mapping[str, object]) -> None:
        """Adds the moving averages in these objects to the node's state, including those that they create later."""
        if self._averages is None or self.gossip is None or not self.is_training:
            return
        if not self.gossip._driver.holds_mean:
            self._averages.owners |= owners
            return
        known = self._averages.state_dict()
        self._averages.owners |= owners
        if late := [name for name in self._averages.state_dict() if name not in known]:
            problem = f"{late[0]} looks like a moving average, but is that of one node, since mean_model() has begun"
            text = f"{problem}; save outside of mean_model(), or pass the average to gossip.track()"
            warn_caller([WarningText("single-node-weights", text)])

    def begin_step(self, optimizers: Sequence[Optimizer]) -> None:
        """Runs the strategy up to the next gradient. Frameworks often compute it without calling `model(...)`."""
        if self.gossip is not None and self.is_training:
            self.follow_optimizers(optimizers)
            self.gossip.wants_gradient()

    def follow_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Starts the strategy again from the mean, if the optimizers are new or train further parameters. Collective.

        Within a step or an evaluation, that is left to :meth:`begin_step`.
        """
        gossip = self.gossip
        assert gossip is not None
        members = list(map(unwrap_optimizer, optimizers))
        optimized = [p for member in members for p in list_parameters(member)]
        has_same_members = members == list_members(gossip._setup.optimizer)
        if has_same_members and all(id(p) in self._trained for p in optimized if p.requires_grad):
            return
        if gossip._driver.holds_mean or gossip._driver.is_running:
            gossip._member.save_other_optimizer(join_optimizers(members))
            return
        # Parameters stay in the row while they are frozen, so a script that alternates between two parts restarts once.
        already_trained = [p for p in optimized if id(p) in self._trained]
        trainable = [*already_trained, *(p for p in gossip._model.parameters() if p.requires_grad)]
        self._restart(gossip, optimizers, trainable, mean=not gossip._setup.algorithm.is_isolated)

    def _restart(
        self, gossip: Decentralized, optimizers: Sequence[Optimizer], trainable: Sequence[Tensor], *, mean: bool
    ) -> None:
        if self._ddp_parameters is not None and not self._ddp_parameters.issuperset(map(id, trainable)):
            problem = "DDP within a node averages only the gradients of parameters that were trainable at the start"
            raise ConfigError([f"model: {problem}; unfreeze them between two trainings, or leave out group"])
        gossip._restart(optimizers, trainable, mean=mean)
        self._note_training(gossip)

    def _note_training(self, gossip: Decentralized) -> None:
        gossip._driver.refuses_unfreezing = not self._owns_loop
        in_row = set(map(id, gossip._setup.parameters.trainable))
        in_model = set(map(id, gossip._model.parameters()))
        optimized = set(map(id, list_parameters(gossip._setup.optimizer)))
        self._trained = optimized - (in_model - in_row)

    @contextmanager
    def mean_model(self, call: str) -> Iterator[None]:
        """A context with the averaged model, which is collective during training. At other times it does nothing.

        The user's hooks run within it, so changes of the model stay.

        Args:
            call: The framework's method that needs it, for errors.
        """
        with ExitStack() as contexts:
            if self.gossip is not None and self.is_training:
                with use_spelling(replace(get_spelling(), calls={"mean_model": call})):
                    contexts.enter_context(self.gossip._hold_mean(keeps_changes=True))
            yield

    def check_saved(self, values: Iterable[object]) -> None:
        """Warns if values that are about to be saved include weights of this node."""
        if (
            self.gossip is not None
            and (self.is_training or self.is_interrupted)
            and self.gossip._driver.has_own_weights()
        ):
            addresses = {value.data_ptr() for value in values if type(value) is torch.Tensor and not value.is_sparse}
            if any(p.data_ptr() in addresses for p in self.gossip._model.parameters() if p.requires_grad):
                warn_own_weights()

    def finish(self, *, mean: bool = True) -> None:
        """Ends the training. Collective."""
        if self.gossip is not None and self.is_training:
            self.gossip.close(mean=mean)

    def abort(self) -> None:
        """Ends the training after an error, without waiting for the other ranks."""
        if self.gossip is not None and self.is_training:
            self.is_interrupted = True
            self.gossip.__exit__(sys.exc_info()[0] or RuntimeError)

    def state_dict(self) -> State:
        """This rank's state. Frameworks save only the GradScaler of rank 0, but each node has its own overflows."""
        assert self.gossip is not None
        return {"gossip": self.gossip.state_dict(), "scaler": self._scaler.state_dict() if self._scaler else {}}

    def load_state_dict(self, state: State) -> None:
        """Restores this rank's state, after the framework has loaded the mean and rank 0's optimizer. Collective."""
        assert self.gossip is not None
        if self._owns_loop:
            self._match_saved_row(self.gossip, state["gossip"])
        self.gossip.load_state_dict(state["gossip"])
        if self._scaler and state["scaler"]:
            self._scaler.load_state_dict(state["scaler"])

    def _match_saved_row(self, gossip: Decentralized, state: State) -> None:
        """Exchanges the parameters that the saved run did. Its hooks may have unfrozen some. Collective."""
        entries = unpack_state(state, gossip._placement.job_rank, is_sharded=False)
        names = list_trainable_names(entries["settings"])
        parameters = dict(gossip._model.named_parameters())
        if names != list_trainable_names(gossip._settings) and parameters.keys() >= set(names):
            self._restart(gossip, self._optimizers, [parameters[name] for name in names], mean=False)

    def resume(self) -> None:
        """Restores `resumed_state` once, if there is one. Collective."""
        if self.resumed_state is not None:
            self.load_state_dict(self.resumed_state)
            self.resumed_state = None


def write_state(state: State, path: str) -> None:
    """Writes a rank's state to a path or URL. An interruption leaves an earlier file intact."""
    files, name = fsspec.core.url_to_fs(path)
    with fsspec.open(f"{path}.partial", "wb") as file:  # also creates the folder
        torch.save(state, file)
    files.mv(f"{name}.partial", name)


def read_state(path: str) -> State:
    """Reads a file of :func:`write_state`.

    Raises:
        FileNotFoundError: It is missing. The strategy would otherwise start again without a sign.
    """
    files, name = fsspec.core.url_to_fs(path)
    if not files.isfile(name):
        raise FileNotFoundError(describe_missing_state(f"{path} is missing"))
    with files.open(name, "rb") as file:
        state: State = torch.load(file, map_location="cpu", weights_only=True)
    return state


def describe_missing_state(problem: str) -> str:
    return (
        f"{problem}, so this rank cannot resume. Resuming needs a full checkpoint of a run with gossip and equally "
        "many ranks. To start a new run from the checkpoint's weights, load them into the model instead"
    )


def _create_node_group(group: Any, device: torch.device) -> Any:
    """The process group of the ranks that have the same position in their `group` as this one. Collective."""
    if is_instance(group, "torch.distributed.device_mesh", "DeviceMesh") and group.ndim == 1:
        group = group.get_group()
    if not isinstance(group, dist.ProcessGroup):
        raise ConfigError(['group: expected a process group, or one dimension of a DeviceMesh, such as mesh["node"]'])
    places = [torch.empty(2, dtype=torch.long, device=device) for _ in range(dist.get_world_size())]
    dist.all_gather(places, torch.tensor([group.rank(), group.size()], device=device))
    positions, sizes = torch.stack(places).T.tolist()
    if len(set(sizes)) > 1:
        raise ConfigError([f"group: each must have one rank of every node, but their sizes are {sorted(set(sizes))}"])
    nodes = [[rank for rank, position in enumerate(positions) if position == node] for node in range(group.size())]
    return dist.new_subgroups_by_enumeration(nodes)[0]


def _find_setting_problems(settings: Mapping[str, Any]) -> Iterator[str]:
    if not isinstance(settings, Mapping):
        yield f'gossip: expected a dict such as {{"strategy": "DPSGD", "topology": "ring"}}, got {settings!r}'  # type: ignore[unreachable]
        return
    known = [name for name in inspect.signature(Decentralized).parameters if name not in ("model", "optimizer")]
    for name in settings:
        if name not in known:
            yield f"{name}: unknown setting; those of Decentralized are {', '.join(known)}"
    if settings.get("on_failure") == "continue":
        yield 'on_failure: the framework would wait for a dead rank; use "raise", or Decentralized in your own loop'
    if settings.get("max_age"):
        yield "max_age: the framework has collective calls of its own, which wait; use Decentralized in your own loop"
    if settings.get("trace") is not None:
        yield "trace: a replay cannot run the framework's processes; use Decentralized in your own loop"


def _find_framework_problems(gossip: Decentralized, node_size: int, ranks: int, *, owns_loop: bool) -> Iterator[str]:
    if (job_size := gossip.nodes * node_size) != ranks:
        yield (
            f"the job has {job_size} ranks, but the framework splits the data among {ranks}; on CPUs, pass "
            "Accelerator(cpu=True) or TrainingArguments(use_cpu=True)"
        )
    if owns_loop and not gossip.claims.full_participation:
        yield (
            "strategy: its nodes miss steps, but the framework takes every step on every rank; use full "
            "participation, or loop on wants_gradient() in your own loop"
        )
