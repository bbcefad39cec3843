""":class:`Decentralized`: the public interface, and the hooks by which the user's loop drives a strategy.

forward pass        starts the next round, up to its first gradient, so that messages travel meanwhile
optimizer.step()    hands the gradient to the strategy, which runs up to the next gradient or the end of the round
"""

from __future__ import annotations

import atexit
import functools
import json
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from types import MethodType
from typing import TYPE_CHECKING, Any, Literal, Self, SupportsFloat

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gossipsim.api.types import CompressionLike, MixingLike, StrategyLike, TopologyLike
from gossipsim.caller import warn_caller
from gossipsim.config import ConfigError
from gossipsim.engines.layout import restore_buffers
from gossipsim.objects.optimizers import list_parameters
from gossipsim.own_loop.engine import UserStep
from gossipsim.own_loop.member import Call, Member
from gossipsim.own_loop.settings import (
    Settings,
    Setup,
    build_setup,
    check_agreement,
    describe_settings,
    find_device,
    find_differences,
)
from gossipsim.own_loop.transfers import read_buffers
from gossipsim.utils.torch_private import HANDLES_LOSS_SCALING, pytree
from gossipsim.world.elastic_team import ElasticTeam, StoreLost
from gossipsim.world.team import FixedTeam, SingleRank, Team, locate_rank

if TYPE_CHECKING:
    from gossipsim.own_loop.records import RunRecords


class Decentralized:
    """Runs a decentralized algorithm inside your own training loop, with one node per process.

    Create it on every rank, instead of DistributedDataParallel. `optimizer.step()` then performs a step of the
    strategy. All ranks start from the weights of rank 0. Without torchrun or a process group, there is one node.

    >>> model = nn.Linear(2, 1)
    >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    >>> with Decentralized(model, optimizer, topology="ring") as gossip:
    ...     model(torch.ones(2)).sum().backward()
    ...     optimizer.step()
    ...     gossip.step
    1

    Args:
        model: The module to train, on its device.
        optimizer: Its optimizer.
        strategy: The algorithm: an object, its class, or a name such as "GradientTracking".
        topology: A networkx graph, a function of the number of nodes, or a name such as "ring".
        mixing: Mixing matrix, or a function of the graph. None: Metropolis-Hastings.
        compression: Compressor for the messages, such as `gossipsim.compression.TopK(0.1)`.
        steps: Length of the run, after which :meth:`wants_gradient` is False. None: your loop decides.
        group: Process group of the nodes. None: all ranks.
        seed: Random seed of the strategy and of its compressor, the same on all ranks.
        on_failure: "raise" an error if a rank is gone, or "continue" without it until it is restarted.
        samples: Number of this node's training samples, for strategies with `client_weights="samples"`.
        name: Name of the folder in `workflow` that :meth:`log` writes. None: the name of the script.

    Attributes:
        rank: ID of this process's node.
        nodes: Number of nodes.

    Raises:
        ConfigError: naming the invalid arguments, or the settings in which two ranks differ.
        PeerLost: A rank does not start.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        strategy: StrategyLike = "gossipsim.strategies.LocalThenGossip",
        topology: TopologyLike = "ring",
        *,
        mixing: MixingLike | None = None,
        compression: CompressionLike | None = None,
        steps: int | None = None,
        group: object = None,
        seed: int = 0,
        on_failure: Literal["raise", "continue"] = "raise",
        samples: int | None = None,
        name: str | None = None,
    ) -> None:
        if getattr(getattr(optimizer, "step", None), "is_decentralized", bool)():
            raise ConfigError(["optimizer: another Decentralized still uses it; call close() on that one first"])
        settings = Settings(strategy, topology, mixing, compression, steps, seed, on_failure, samples, name)
        team = _connect_team(group, find_device(model), on_failure)
        self.rank, self.nodes, self._model, self._optimizer = team.rank, team.size, model, optimizer
        try:
            self._setup, self._settings = _build_agreed_setup(model, optimizer, settings, team)
            self._plain_step = optimizer.step
            self._member = Member(self._setup, team, self._plain_step)
        except BaseException:
            team.leave()
            raise
        warn_caller(self._setup.warnings if self.rank == 0 else [])
        self._records: RunRecords | None = None
        self._resumed_from = self.step if self._member.has_rejoined else None
        self._is_closed = self._holds_mean = self._is_prepared = self._has_overrun = False
        self._hooks = self._install_hooks()

    @property
    def step(self) -> int:
        """Local steps so far. It is the same on all nodes, even if some of them miss steps."""
        return self._member.rounds.nodes.step

    @property
    def round(self) -> int:
        """Complete rounds of the strategy so far."""
        return self._member.rounds.mix.round

    @property
    def bytes_sent(self) -> int:
        """Bytes that the strategy has sent so far, over all nodes, as in the records of a run."""
        return self._member.rounds.mix.traffic.bytes_sent

    def wants_gradient(self) -> bool:
        """Runs the strategy until it needs this node's next gradient. Returns False after `steps` steps.

        A forward pass of the model in training mode calls it for you. Loop on it if nodes miss steps.
        """
        self._require_training("wants_gradient()")
        rounds = self._member.rounds
        if self._is_prepared:
            rounds.records = True  # gradients are accumulated, so an epoch can end within a round
        elif not rounds.is_finished:
            rounds.engine.check_model()
            self._is_prepared = self._member.reach_gradient()
            if (request := self._member.rounds.request) is not None and request.point is not None:
                self._member.rounds.engine.bind(request.point)
        return self._is_prepared

    @contextmanager
    def mean_model(self) -> Iterator[nn.Module]:
        """A context in which the model has the mean of all nodes' parameters and buffers. Call it on every rank.

        It waits for all ranks as :meth:`join` does. It does not change the training.
        """
        mean = self._join(Call.MEAN_MODEL)
        assert mean is not None
        own_buffers = {name: values.clone() for name, values in read_buffers(self._model).items()}
        self._member.rounds.engine.bind(mean.row)
        restore_buffers(self._model, mean.buffers)
        self._holds_mean = True
        try:
            yield self._model
        finally:
            self._holds_mean = False
            self._member.rounds.engine.bind(None)
            restore_buffers(self._model, own_buffers)

    def join(self) -> None:
        """Waits for all ranks. Until they arrive, this node takes part in their rounds with a zero gradient.

        If loaders differ in length, call it before :meth:`state_dict`, and before collective operations of your own.
        """
        self._join(Call.JOIN)

    def state_dict(self) -> dict[str, Any]:
        """A copy of this node's state: parameters, buffers, optimizer and strategy. It needs no communication.

        Raises:
            RuntimeError: The present round has begun, and was not recorded.
        """
        own_state = self._member.state_dict()
        rounds = own_state.pop("rounds")
        if self._holds_mean and own_state["buffers"]:
            raise RuntimeError("state_dict() within mean_model() would save the mean buffers; call it outside")
        settings = {name: texts if name == "model" else texts[:1] for name, texts in self._settings.items()}
        identity = {"rank": self.rank, "nodes": self.nodes, "settings": settings}
        return identity | pytree.tree_map_only(Tensor, torch.clone, own_state) | {"rounds": rounds}  # type: ignore[no-any-return]

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores a state returned by :meth:`state_dict`. Call it on every rank, each with its own state.

        Raises:
            ConfigError: The state belongs to another rank or to other settings, or the ranks' states differ in step.
        """
        self._require_training("load_state_dict()")
        if self._member.has_rejoined:
            warn_caller([f"rank {self.rank} has joined a running job, so it keeps its neighbor's newer state"])
            return
        saved = {name: texts for name, texts in state["settings"].items() if name not in ("steps", "on_failure")}
        current = {name: texts if name == "model" else texts[:1] for name, texts in self._settings.items()}
        saved["node"], current["node"] = [f"{state['rank']} of {state['nodes']}"], [f"{self.rank} of {self.nodes}"]
        if differences := list(find_differences(saved, current)):
            self._finish(waits=False)  # so that the other ranks do not wait for this one
            raise ConfigError(
                [f"{name}: the state has {old}, but this run has {new}" for name, old, new in differences]
            )
        self._forget_request()
        self._member.load_state_dict(dict(state))
        self._resumed_from = self.step

    def log(self, metrics: Mapping[str, SupportsFloat] | None = None, /, **named: SupportsFloat) -> None:
        """Records numbers at the present step, for `gossipsim report` and :func:`gossipsim.load`.

        Rank 0 writes its own values to `workflow/<name>`. Other ranks write nothing, so they need not call it.
        """
        if self._is_closed:
            raise RuntimeError("log() after close()")
        values = {name: _to_number(name, value) for name, value in {**(metrics or {}), **named}.items()}
        if self.rank != 0:
            return
        mix = self._member.rounds.mix
        if self._records is None:
            from gossipsim.own_loop.records import RunRecords  # only these scripts need the code of experiments

            self._records = RunRecords(self._setup, resumed_from=self._resumed_from)
            atexit.register(self._close_records_at_exit)
            self._hooks.callback(atexit.unregister, self._close_records_at_exit)
        counters = {"step": self.step, "round": mix.round, "bytes_sent": self.bytes_sent}
        self._records.append(values | counters | {"messages": mix.traffic.messages})

    def close(self) -> None:
        """Waits for all ranks as :meth:`join` does, disconnects, and restores the plain model and optimizer."""
        if self._is_closed:
            return
        has_joined = False
        try:
            if not self._member.rounds.has_failed:
                with suppress(StoreLost):  # the ranks that have left were finished
                    self._join(Call.CLOSE)
                    self._member.rounds.nodes.world.finish_background()
                    has_joined = True
        finally:
            self._finish(waits=has_joined)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is None:
            self.close()
        elif not self._is_closed:
            self._finish(waits=False)

    def _finish(self, *, waits: bool) -> None:
        rounds, self._is_closed = self._member.rounds, True
        self._hooks.close()
        self._forget_request()
        rounds.engine.release()
        self._close_records(is_complete=waits)
        self._member.team.close() if waits else self._member.team.leave()
        rounds.discard()

    def _close_records(self, *, is_complete: bool) -> None:
        if self._records is not None:
            self._records.close(self._member.rounds.nodes.X[0], status="complete" if is_complete else "interrupted")

    def _close_records_at_exit(self) -> None:
        """For a script without `close()`. Python sets `sys.last_value` for an exception that ends it."""
        self._close_records(is_complete=not hasattr(sys, "last_value"))

    def _join(self, call: Call) -> Any:
        self._require_training(f"{call.name.lower()}()")
        self._forget_request()
        self._member.rounds.engine.check_model()
        return self._member.join(call)

    def _forget_request(self) -> None:
        """Returns the model to its own row, if it was prepared for a gradient at another point."""
        rounds = self._member.rounds
        if self._is_prepared and rounds.request is not None and rounds.request.point is not None:
            rounds.engine.bind(None)
        self._is_prepared = False

    def _require_training(self, action: str) -> None:
        if self._is_closed or self._holds_mean:
            raise RuntimeError(f"{action} {'after close()' if self._is_closed else 'within mean_model()'}")

    # The hooks

    def _install_hooks(self) -> ExitStack:
        """Hooks into the model and the optimizer. Closing the result removes the hooks."""
        optimizer, hooks = self._optimizer, ExitStack()
        with suppress(RuntimeError):  # TorchScript has no hooks
            hooks.callback(self._model.register_forward_pre_hook(_ForwardHook(self._before_forward)).remove)

        @functools.wraps(getattr(self._plain_step, "__func__", self._plain_step))  # also the marks of schedulers
        def step(_: Optimizer, closure: Callable[[], Any] | None = None, **options: Any) -> Any:
            call = functools.partial(self._plain_step, **options) if options else self._plain_step
            if self._is_closed:  # a scheduler has wrapped this function
                return call() if closure is None else call(closure)
            return self._take_step(UserStep(call, closure))

        vars(step)["is_decentralized"] = lambda: not self._is_closed
        for name, value in {"step": MethodType(step, optimizer), HANDLES_LOSS_SCALING: True}.items():
            hooks.callback(_restore_attribute, optimizer, name, value, vars(optimizer).get(name))
            vars(optimizer)[name] = value
        return hooks

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_forward(self, module: nn.Module) -> None:
        is_training = module is self._model and module.training and torch.is_grad_enabled()
        if is_training and not (self._member.rounds.is_running or self._holds_mean):
            self.wants_gradient()

    def _take_step(self, step: UserStep) -> Any:
        self._require_training("optimizer.step()")
        step.has_gradient = _unscale_gradients(self._optimizer)
        if not (self._is_prepared or self._prepare_late(has_closure=step.closure is not None)):
            if not self._has_overrun:
                warn_caller([f"the run has ended with steps={self.step}, so further steps change nothing"])
            self._has_overrun = True
            return None
        self._forget_request()
        self._member.answer(step)
        return step.loss

    def _prepare_late(self, *, has_closure: bool) -> bool:
        """:meth:`wants_gradient` for a step without a forward pass in training mode. Its gradient may exist."""
        if has_closure:
            return self.wants_gradient()
        rounds = self._member.rounds
        rounds.engine.check_model()
        evaluated_at = rounds.nodes.X[0].clone()
        if self.wants_gradient() and rounds is self._member.rounds and rounds.request is not None:
            point = rounds.nodes.X[0] if rounds.request.point is None else rounds.request.point
            if not torch.allclose(point, evaluated_at, rtol=0, atol=0, equal_nan=True):
                raise RuntimeError(
                    "the strategy changes the parameters before this gradient, but the model was not called in "
                    "training mode; call wants_gradient() before you compute the loss"
                )
        return self._is_prepared


class _ForwardHook:
    """A forward pre-hook. Copies of the model, such as a moving average or a saved one, get one that does nothing."""

    def __init__(self, before_forward: Callable[[nn.Module], None] | None = None) -> None:
        self._before_forward = before_forward

    def __call__(self, module: nn.Module, _: object) -> None:
        if self._before_forward is not None:
            self._before_forward(module)

    def __reduce__(self) -> tuple[type[_ForwardHook], tuple[()]]:
        return _ForwardHook, ()


def _restore_attribute(owner: object, name: str, ours: object, original: object) -> None:
    """Restores an attribute of an instance, unless something else has replaced it since."""
    if vars(owner).get(name) is ours:
        del vars(owner)[name]
        vars(owner).update({} if original is None else {name: original})


def _unscale_gradients(optimizer: Optimizer) -> bool:
    """Does the work that GradScaler leaves to the optimizer. Returns False if the gradients have overflowed."""
    attributes = vars(optimizer)
    if (found_inf := attributes.get("found_inf")) is None:
        return True
    scale = attributes["grad_scale"]
    attributes.update(grad_scale=None, found_inf=None)  # fused optimizers would apply them again
    if found_inf:
        return False
    if scale is not None:
        factor = scale.double().reciprocal().float().reshape(())
        for gradient in (p.grad for p in list_parameters(optimizer) if p.grad is not None):
            gradient.mul_(factor)
    return True


def _to_number(name: str, value: Any) -> float:
    try:
        return float(value.detach() if isinstance(value, Tensor) else value)
    except (TypeError, ValueError, RuntimeError):
        raise ValueError(f"log: {name} must be one number, got {value!r}") from None


def _connect_team(group: Any, device: torch.device, on_failure: str) -> Team:
    if locate_rank(group)[1] == 1:
        return SingleRank(device)
    if on_failure != "continue":
        return FixedTeam(group, device)
    if int(os.environ.get("LOCAL_WORLD_SIZE", "1")) > 1 and os.environ.get("LOCAL_RANK") == "0":
        warn_caller(["on_failure: torchrun ends all of its ranks if one fails; start one job per node instead"])
    return ElasticTeam(group, device)


def _build_agreed_setup(
    model: nn.Module, optimizer: Optimizer, settings: Settings, team: Team
) -> tuple[Setup, dict[str, list[str]]]:
    """The setup and its description, once all ranks are known to have the same. Collective."""
    try:
        setup = build_setup(model, optimizer, settings, team.size)
    except ConfigError as error:
        team.compare_settings(json.dumps({"errors": error.errors}))
        raise
    description = describe_settings(setup)
    check_agreement(team.compare_settings(json.dumps(description)))
    return setup, description
