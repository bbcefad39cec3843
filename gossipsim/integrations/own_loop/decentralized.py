""":class:`Decentralized`: the public interface by which the user's loop drives a strategy."""

from __future__ import annotations

import atexit
import copy
import json
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self, SupportsFloat, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gossipsim.experiments.argument_types import CompressionLike, MixingLike, StrategyLike, TopologyLike
from gossipsim.experiments.arguments import RING
from gossipsim.experiments.execution.python_calls import convert_containers, read_ignored_warnings
from gossipsim.integrations.own_loop import model_hooks
from gossipsim.integrations.own_loop.agreement import (
    check_agreement,
    contradicts,
    describe_settings,
    drop_caches,
    find_differences,
)
from gossipsim.integrations.own_loop.asynchronous import AsynchronousMember
from gossipsim.integrations.own_loop.driver import Driver
from gossipsim.integrations.own_loop.elastic_team import JobFinished, StoreLost
from gossipsim.integrations.own_loop.held_mean import HeldMean
from gossipsim.integrations.own_loop.member import Call, MeanModel, Member
from gossipsim.integrations.own_loop.optimizers import list_members, refresh_wrapper, unwrap_optimizer
from gossipsim.integrations.own_loop.parameters import UserParameters, mark_trainable
from gossipsim.integrations.own_loop.placement import Placement, is_ddp
from gossipsim.integrations.own_loop.replay import REPLAYED_RANK
from gossipsim.integrations.own_loop.saved_state import STATE_FORMAT, pack_state, unpack_state
from gossipsim.integrations.own_loop.settings import Settings, Setup, build_setup
from gossipsim.integrations.own_loop.steps import StepHooks, require_unhooked
from gossipsim.integrations.own_loop.team import AsynchronousTeam, Team
from gossipsim.integrations.own_loop.trace import Trace, TraceWriter
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config import ConfigError
from gossipsim.spec.config.models import warn_about_unknown_names
from gossipsim.strategies import Claims
from gossipsim.trainers.algorithm.feasibility import (
    COARSE_PARAMETERS,
    ENDS_OUTSIDE,
    has_coarse_parameters,
    has_infeasible_node,
)
from gossipsim.utils.named_warnings import WarningText, hide_warnings
from gossipsim.utils.torch_private import pytree

if TYPE_CHECKING:
    from gossipsim.integrations.own_loop.records import RunRecords

_FREE_ON_RESUME = ("steps", "on_failure", "max_age", "trace")
"""The settings in which a run may differ from the state that it loads."""

_PARTS = ("strategy", "topology", "mixing", "compression")
"""The settings that are described by the name of a spec."""


@contextmanager
def _leave_inference_mode() -> Iterator[None]:
    """A context for calls within an evaluation. Parameters or state that were created there could not be trained."""
    has_grad = torch.is_grad_enabled()
    with torch.inference_mode(False), torch.set_grad_enabled(has_grad):
        yield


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
        optimizer: Its optimizer, or a list of them. The last `step()` of a list completes the step.
        strategy: The algorithm: an object, its class, or a name such as "GradientTracking".
        topology: A graph in any form that :func:`gossipsim.train` takes. Default: a ring, or the graph of `mixing`.
        mixing: Mixing matrix, or a function of the graph. None: Metropolis-Hastings.
        compression: Compressor for the messages, such as `gossipsim.compression.TopK(0.1)`.
        steps: Length of the run, after which :meth:`wants_gradient` is False. None: your loop decides. With `max_age`,
            the ranks share `nodes * steps` steps.
        group: Process group with one rank of each node, or that dimension of a DeviceMesh. None: all ranks.
        seed: Random seed of the strategy and of its compressor, the same on all ranks.
        on_failure: "raise" an error if a rank is gone, or "continue" without it until it is restarted.
        samples: Number of this node's training samples, for strategies with `client_weights="samples"`.
        name: Name of the folder in `workflow` that :meth:`log` writes. None: the name of the script.
        personal: Shell patterns of the parameters that this rank trains but never sends, such as ["head.*"]. They keep
            this rank's values at the start and in the averaged model, as do the buffers of modules that match entirely.
        max_age: Number of rounds that a node may run without a neighbor's answer. 0: every exchange waits.
        trace: Folder in which each rank records its run, for `gossipsim replay`.
        ignore_warnings: Names of warnings to hide until :meth:`close`, such as `["wrong-fixed-point"]`.

    Attributes:
        rank: ID of this process's node.
        nodes: Number of nodes.

    Raises:
        ConfigError: An argument is invalid, or two ranks differ in a setting.
        PeerLost: A rank does not start.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        strategy: StrategyLike = "gossipsim.strategies.LocalThenGossip",
        topology: TopologyLike = RING,
        *,
        mixing: MixingLike | None = None,
        compression: CompressionLike | None = None,
        steps: int | None = None,
        group: object = None,
        seed: int = 0,
        on_failure: Literal["raise", "continue"] = "raise",
        samples: int | None = None,
        name: str | None = None,
        personal: Sequence[str] | None = None,
        max_age: int = 0,
        trace: str | os.PathLike[str] | None = None,
        ignore_warnings: Sequence[str] | None = None,
    ) -> None:
        strategy, topology, mixing, compression, personal = convert_containers(
            (strategy, topology, mixing, compression, personal)
        )
        settings = Settings(
            strategy, topology, mixing, compression, steps, seed, on_failure, samples, name, personal, max_age, trace
        )
        self._outer_error = sys.exception()  # the whole loop may run within an `except` clause
        self._ignored_warnings = read_ignored_warnings(ignore_warnings)
        if trace is not None and group is not None:
            raise ConfigError(["trace: a replay has no process groups; leave out group"])
        self._group = group
        self._start(model, optimizer if isinstance(optimizer, list | tuple) else [optimizer], settings)
        self._records: RunRecords | None = None
        self._resumed_from = self.step if self._member.has_rejoined else None

    def _start(
        self, model: nn.Module, given: Sequence[Any], settings: Settings, previous: Member | None = None
    ) -> None:
        """Connects the ranks, and hooks into the model and the given optimizers. Collective."""
        parameters = UserParameters(model.get_submodule("module") if is_ddp(model) else model)
        require_unhooked(parameters.trainable)
        with hide_warnings(self._ignored_warnings):
            self._placement = Placement(self._group, is_asynchronous=bool(settings.max_age))
            self._placement.check_model(model, parameters)
            self._replayed = REPLAYED_RANK.get()
            if self._replayed is None:
                team = self._placement.connect(parameters.device, settings.on_failure)
            else:
                team = self._replayed.connect(parameters.device)
            self.rank = team.rank
            self.nodes = team.size
            self._model = parameters.model
            try:
                optimizers = list(map(unwrap_optimizer, given))
                self._setup, self._settings = _build_agreed_setup(parameters, optimizers, settings, team)
                step_hooks = StepHooks(list_members(self._setup.optimizer), parameters.trainable)
                plain_step = step_hooks.step_plainly
                events = self._replayed or _open_trace(settings.trace, team)
                self._member: Member
                if self._setup.settings.max_age and team.size > 1:
                    self._member = AsynchronousMember(self._setup, cast(AsynchronousTeam, team), plain_step, events)
                else:
                    self._member = Member(self._setup, team, plain_step, events, previous)
            except BaseException:
                team.leave()
                raise
            if self.rank == 0:
                warn_caller(self._setup.warnings)
                warn_caller(warn_about_unknown_names(self._ignored_warnings))
            self._driver = Driver(self._setup, self._member, self._placement, step_hooks)
        self._driver.hooks.enter_context(hide_warnings(self._ignored_warnings))
        for wrapper in given:
            refresh_wrapper(wrapper)

    @_leave_inference_mode()
    def _restart(self, optimizers: Sequence[Optimizer], trainable: Sequence[Tensor], *, mean: bool) -> None:
        """Continues with other optimizers or parameters. The counters and the records go on. Collective."""
        records = self._records
        self._records = None
        self.close(mean=mean)
        with mark_trainable(self._model, trainable):
            self._start(self._model, optimizers, self._setup.settings, self._member)
        if records is not None:
            self._keep_records(records)

    @property
    def is_closed(self) -> bool:
        """Whether :meth:`close` or an error has ended the training."""
        return self._driver.is_closed

    @property
    def claims(self) -> Claims:
        """The declared properties of the strategy, such as `full_participation`."""
        return self._setup.algorithm.claims

    @property
    def step(self) -> int:
        """Local steps so far. It is the same on all nodes, even if some miss steps, unless `max_age` is set."""
        return self._member.rounds.nodes.step

    @property
    def common_step(self) -> int:
        """The step for schedules and evaluations: with `max_age` and `steps`, the mean over the ranks, else `step`.

        A rank can skip values. It never skips a value at which another rank waits in :meth:`mean_model`.
        """
        return self._member.read_common_step()

    @property
    def round(self) -> int:
        """Complete rounds of the strategy so far."""
        return self._member.rounds.mix.round

    @property
    def bytes_sent(self) -> int:
        """Bytes that the strategy has sent so far, between the ranks of this group.

        With `max_age`, the latest messages of other ranks are included only after a wait for all ranks.
        """
        return self._member.rounds.mix.traffic.bytes_sent

    @_leave_inference_mode()
    def wants_gradient(self) -> bool:
        """Runs the strategy until it needs this node's next gradient. Returns False after `steps` steps.

        A forward pass of the model in training mode calls it for you. Loop on it if nodes miss steps, or with
        `max_age`. It then returns False on all ranks together, when they have used up their shared steps.
        """
        return self._driver.prepare_gradient()

    @_leave_inference_mode()
    def should_stop(self) -> bool:
        """Whether all ranks should save and stop now, because one has received SIGTERM or SIGUSR1.

        Call it on every rank, after every step. From the first call on, these signals only set a flag. It then returns
        True on all ranks after the same step. Until a signal arrives, it waits for no other rank.

        - Make it the last call of each step. Only the first call after a step can return True, so no accumulated
          gradient is lost.
        - A handler that you have installed before the first call still runs, at the end of the step, so it may raise an
          exception. It runs earlier after a second Ctrl-C, or once the time that torchrun allows is over. Only the main
          thread installs handlers.
        - With `group`, the first call waits for all ranks of the job. If nodes miss steps, make it before the loop.
        - While a rank with a shorter loader waits in :meth:`join` or :meth:`mean_model`, the others train on. They stop
          in the next epoch.
        - With `max_age`, each rank stops at its own step, and waits for the others as in :meth:`join`.
        - Loader workers that start after this object was created ignore SIGTERM, SIGUSR1, SIGUSR2 and SIGHUP, and end
          with their rank. A fork server that a DataLoader starts blocks these signals too, and so do its later
          children. End those with `kill()`.

        Raises:
            RuntimeError: `on_failure` is "continue", so a rank that gets a signal just leaves the job.
        """
        if self._setup.settings.on_failure == "continue":
            raise RuntimeError(
                'should_stop() needs on_failure="raise": the other ranks would continue without this one'
            )
        return self._driver.vote_to_stop()

    def track(self, *modules: object) -> None:
        """Adds weights outside of the model, such as its moving average, to this node's state. Call it on every rank.

        :meth:`mean_model` then averages them, and they are saved by :meth:`state_dict`.

        Pass an object rather than its tensors if loading replaces them.

        Args:
            modules: Modules, tensors, lists or dicts of tensors, or objects whose `state_dict()` has tensors, such as
                the `EMAModel` of diffusers.

        Raises:
            TypeError: An argument is none of these.
        """
        for holder in modules:
            self._member.untrained.track(holder)

    @contextmanager
    def mean_model(self) -> Iterator[nn.Module]:
        """A context in which the model has the mean of all nodes' parameters and buffers. Call it on every rank.

        It waits for all ranks as :meth:`join` does. It does not change the training, except that it closes the open
        swaps of `max_age`. If the strategy claims a `server_model`, the parameters are those of the server.
        """
        with self._hold_mean(keeps_changes=False):
            yield self._model

    @contextmanager
    def _hold_mean(self, *, keeps_changes: bool) -> Iterator[None]:
        driver = self._driver
        if driver.holds_mean:
            yield
            return
        with _leave_inference_mode():
            mean = driver.join(Call.MEAN_MODEL)
            assert mean is not None
            held = HeldMean(self._member, self._setup.parameters, mean, keeps_changes=keeps_changes)
        driver.held_mean = held
        try:
            yield
        finally:
            driver.held_mean = None
            with _leave_inference_mode():
                held.release(is_closed=driver.is_closed)

    @_leave_inference_mode()
    def join(self) -> None:
        """Waits for all ranks. Until they arrive, this node takes part in their rounds with a zero gradient.

        If loaders differ in length, call it before :meth:`state_dict`, and before collective operations of your own.
        With `max_age`, the neighbors train on without this node instead, and no message is in flight afterwards.
        """
        self._driver.join(Call.JOIN)

    def state_dict(self) -> dict[str, Any]:
        """A copy of this node's state: parameters, buffers, optimizer and strategy. It needs no communication.

        Save it with `torch.save` or `torch.distributed.checkpoint`. Its entry "step" is :attr:`step`.

        With `max_age`, call it on every rank. Outside of :meth:`mean_model`, it then waits as :meth:`join` does.

        If a round cannot be resumed after an exception, saving warns. The strategy will then start again from the saved
        weights.
        """
        self._driver.require_between_steps("state_dict()")
        if isinstance(self._member, AsynchronousMember) and not (self.is_closed or self._driver.holds_mean):
            self.join()
        self._driver.read_model("state_dict()")
        own_state = self._member.state_dict()
        rounds = own_state.pop("rounds")
        if self._driver.held_mean is not None:
            self._driver.held_mean.correct_state(own_state)
        identity = {"rank": self.rank, "nodes": self.nodes, "settings": copy.deepcopy(self._settings)}
        identity["format"] = STATE_FORMAT
        entries = identity | pytree.tree_map_only(Tensor, torch.clone, own_state) | {"rounds": rounds}
        return pack_state(entries, self._placement.job_rank)

    @_leave_inference_mode()
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores a state returned by :meth:`state_dict`. Call it on every rank, each with its own state.

        States that were saved without :meth:`join` load if they are at most one round apart. The strategy then starts
        again, and a rank that is behind gets a neighbor's weights and optimizer state. A warning names these ranks.

        Raises:
            ConfigError: The state is incomplete, or belongs to another rank or to other settings. Or the ranks have
                saved at different steps.
        """
        self._driver.require_between_steps("load_state_dict()")
        self._driver.require_training("load_state_dict()")
        try:
            state = unpack_state(state, self._placement.job_rank, is_sharded=self._setup.parameters.is_sharded)
            if not self._member.has_rejoined:
                self._require_same_settings(state)
        except ConfigError:
            self._finish(waits=False)  # so that the other ranks do not wait for this one
            raise
        if self._member.has_rejoined:
            text = f"rank {self.rank} has joined a running job, so it keeps its neighbor's newer state"
            warn_caller([WarningText("missing-rank", text)])
            if self._setup.personal and state["rank"] == self.rank:  # which no neighbor has
                self._member.load_personal(state)
            return
        self._driver.load_state(state)
        self._resumed_from = self.step

    def _require_same_settings(self, state: Mapping[str, Any]) -> None:
        saved = {name: texts for name, texts in state["settings"].items() if name not in _FREE_ON_RESUME}
        saved["model"] = drop_caches(saved["model"], self._model)
        saved["node"] = [f"{state['rank']} of {state['nodes']}"]
        current = self._settings | {"node": [f"{self.rank} of {self.nodes}"]}
        for name in saved.keys() & _PARTS:
            # Early names of objects can lack arguments, and earlier versions had a default for gamma.
            lacks_gamma = saved[name][0].startswith(("CHOCO(", "MoTEF(", "BEER(")) and "gamma=" not in saved[name][0]
            if ("format" not in state or lacks_gamma) and not contradicts(saved[name][0], current[name][0]):
                del saved[name]
        if differences := list(find_differences(saved, current)):
            raise ConfigError(
                [f"{name}: the state has {old}, but this run has {new}" for name, old, new in differences]
            )

    def log(self, metrics: Mapping[str, SupportsFloat] | None = None, /, **named: SupportsFloat) -> None:
        """Records numbers at the present step, for `gossipsim report` and :func:`gossipsim.load`.

        Rank 0 writes its own values to `workflow/<name>`. Other ranks write nothing, so they need not call it. The
        record also has the new values that the strategy has passed to `nodes.record` on rank 0.
        """
        if self.is_closed:
            raise RuntimeError("log() after close()")
        values = {name: _to_number(name, value) for name, value in {**(metrics or {}), **named}.items()}
        if not self._placement.writes_records or self._replayed is not None:
            return
        mix = self._member.rounds.mix
        records = self._records
        if records is None:
            from gossipsim.integrations.own_loop.records import (
                RunRecords,  # only these scripts need the code of experiments
            )

            records = RunRecords(self._setup, resumed_from=self._resumed_from)
            self._keep_records(records)
        counters = {"step": self.step, "round": mix.round, "bytes_sent": self._placement.scale_to_job(self.bytes_sent)}
        of_strategy = {name: value for name, _, value in self._member.rounds.nodes.records.take()}
        records.append(of_strategy | values | counters | {"messages": mix.traffic.messages})

    def _keep_records(self, records: RunRecords) -> None:
        self._records = records
        atexit.register(self._close_records_at_exit)
        self._driver.hooks.callback(atexit.unregister, self._close_records_at_exit)

    @_leave_inference_mode()
    def close(self, mean: bool | None = None) -> None:
        """Waits for all ranks as :meth:`join` does, disconnects, and restores the plain model and optimizer.

        By default, it leaves the averaged model on every rank. While an exception is raised or handled, as in a
        `finally` clause, it only disconnects, unless `mean` is given.

        Args:
            mean: True for the averaged model, False for each node's own. None: the averaged model, except with
                `personal`, `max_age`, `trace`, or nodes that never communicate, and except if only some ranks have
                loaded weights since their last step.
        """
        if self.is_closed:
            return
        if mean is None and sys.exception() not in (None, self._outer_error):
            self._finish(waits=False)  # the other ranks may never arrive
            return
        self._driver.require_between_steps("close()")
        self._driver.require_training("close()")
        self._member.is_closing = True
        has_joined = False
        is_infeasible = False
        try:
            if not self._member.rounds.has_failed:
                mean_model = self._compute_final_mean(mean)
                with suppress(StoreLost):  # the ranks that have left were finished
                    self._driver.join(Call.CLOSE)
                    has_joined = True
                if mean_model is not None:
                    self._replace_by_mean(mean_model)
                is_infeasible = has_infeasible_node(self._member.rounds.nodes)
        finally:
            self._finish(waits=has_joined)
        if is_infeasible:
            remedy = "for a feasible start, create the optimizer with for_model(model, ...)"
            if has_coarse_parameters(self._setup.optimizer, self._member.rounds.nodes.oracles, self._setup.model):
                remedy = COARSE_PARAMETERS
            with hide_warnings(self._ignored_warnings):
                warn_caller([WarningText("infeasible-iterates", f"{ENDS_OUTSIDE}; {remedy}")])

    def _compute_final_mean(self, mean: bool | None) -> MeanModel | None:
        """The model that :meth:`close` leaves; None for the node's own. Collective."""
        if mean is not None:
            return self._driver.join(Call.MEAN_MODEL) if mean else None
        settings = self._setup.settings
        if self._setup.personal or self._setup.algorithm.is_isolated:  # the models are meant to differ
            return None
        if settings.max_age or settings.trace is not None:  # a replay has only one rank's messages
            return None
        try:
            return self._driver.compute_final_mean()
        except JobFinished, StoreLost:
            warn_caller([WarningText("missing-rank", f"rank {self.rank} keeps its own model: the others have left")])
            return None

    def _replace_by_mean(self, mean_model: MeanModel) -> None:
        X = self._member.rounds.nodes.X
        if not self._member.loads.is_watching:  # so that a state that is saved later starts the strategy again
            self._member.loads.watch(X[0])
        X[0] = mean_model.row
        self._setup.parameters.copy_to_model()
        self._member.untrained.restore(mean_model.buffers)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is None:
            self.close()
        elif not self.is_closed:
            self._finish(waits=False)

    def _finish(self, *, waits: bool) -> None:
        rounds = self._member.rounds
        self._driver.close()
        rounds.engine.release()
        self._close_records(is_complete=waits)
        self._member.disconnect(waits=waits)
        rounds.discard()

    def _close_records(self, *, is_complete: bool) -> None:
        if self._records is not None:
            self._records.close(self._member.rounds.nodes.X[0], status="complete" if is_complete else "interrupted")

    def _close_records_at_exit(self) -> None:
        """For a script without `close()`. Python sets `sys.last_value` for an exception that ends it."""
        self._close_records(is_complete=not hasattr(sys, "last_value"))


def _open_trace(folder: str | os.PathLike[str] | None, team: Team) -> Trace:
    if folder is None:
        return Trace()
    try:
        return TraceWriter(Path(folder), team.rank, team.size)
    except OSError as error:
        raise ConfigError([f"trace: cannot write to {folder}: {error.strerror}"]) from error


def _to_number(name: str, value: Any) -> float:
    try:
        return float(value.detach() if isinstance(value, Tensor) else value)
    except TypeError, ValueError, RuntimeError:
        raise ValueError(f"log: {name} must be one number, got {value!r}") from None


def _build_agreed_setup(
    parameters: UserParameters, optimizers: list[Any], settings: Settings, team: Team
) -> tuple[Setup, dict[str, list[str]]]:
    """The setup and its description in saved states, once all ranks are known to have the same. Collective."""
    try:
        setup = build_setup(parameters, optimizers, settings, team.size)
    except ConfigError as error:
        team.compare_settings(json.dumps({"errors": error.errors}))
        raise
    description = describe_settings(setup)
    check_agreement(team.compare_settings(json.dumps(description)))
    return setup, {name: texts if name == "model" else texts[:1] for name, texts in description.items()}


_ForwardHook = model_hooks._ForwardHook  # models that version 0.1.0 has pickled name their hook by this path
