"""Callbacks: code that runs after the steps and at the evaluations of a run, on every process.

A run calls them in this order: moving average, schedulers, the user's own, final merge, early stopping.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

from torch import Tensor, nn

from gossipsim.data.untouched import changing_datasets
from gossipsim.nodes import Nodes
from gossipsim.spec.given import is_instance, model_constants
from gossipsim.spec.objects.generators import ignore_draws
from gossipsim.spec.objects.model_constants import forbid_changes, require_untrained
from gossipsim.trainers.consensus import ConsensusState
from gossipsim.trainers.evaluation import Evaluator
from gossipsim.trainers.metrics import all_gather_json, flatten_metrics
from gossipsim.utils.streams import seeded

HOOKS = ("on_start", "on_step", "metrics", "on_evaluation")

EMA_ROWS = "trainer.ema"
"""Name of the rows with the moving averages of the parameters."""


class _HookAborted(BaseException):
    """Ends a user's hook that has raised on another rank. The user's `except Exception` must not catch it."""


class Training:
    """The run in progress, as callbacks see it. All processes must call `parameters` and `mean_model` together.

    Attributes:
        nodes: The nodes of this process.
        labels: The names of its "task", "model", "optimizer" and "cell", as in tables.
        depends_on_total: Whether a user's callback has read :attr:`total`. If so, the run cannot be extended.
    """

    def __init__(
        self, nodes: Nodes, evaluator: Evaluator, total: int, stop_delay: int, labels: Mapping[str, str] | None = None
    ) -> None:
        """`stop_delay` is the number of steps between a request to stop and the end."""
        self.nodes = nodes
        self.labels = dict(labels or {})
        self.evaluator = evaluator
        self.total = total
        self._stop_delay = stop_delay
        self.depends_on_total = False
        self._is_in_users_hook = False
        self._gathered_rows: list[Tensor] = []  # the last result of `parameters` in the present hook
        self._hears_all_ranks = False  # in the present hook
        self._total_before_hook = total
        self._callback_name = ""
        self._ignored_stops: dict[str, int] = {}  # by callback, the total that this rank has asked for in vain
        self._stops_of_others: dict[str, int] = {}  # by callback, the total that only other ranks have asked for

    @property
    def total(self) -> int:
        """The total number of steps of the run."""
        self.depends_on_total |= self._is_in_users_hook
        return int(self.nodes.step_clock.total)

    @total.setter
    def total(self, steps: int) -> None:
        self.nodes.step_clock.total = steps

    @property
    def seed(self) -> int:
        """The seed of the run."""
        return self.nodes.config.seed

    @property
    def step(self) -> int:
        """Local steps per node so far."""
        return self.nodes.step

    def parameters(self) -> Tensor:
        """A copy of the parameters of all nodes, (N, d), on the CPU."""
        X, world = self.nodes.X, self.nodes.world
        self._stay_in_step(continues=True)
        rows = world.all_gather(X.double().cpu(), world.nodes).to(X.dtype, copy=True).contiguous()
        self._gathered_rows = [rows]
        return rows

    def mean_model(self) -> nn.Module:
        """The averaged model, or a strategy's `server_model`, in evaluation mode. Valid until the callback returns."""
        self._stay_in_step(continues=True)
        return self.evaluator.reported.model_at(ConsensusState(self.evaluator.reported).model.clone())

    def stop(self) -> None:
        """Ends the run at this step. With `merge` or `eval_samples`, it ends at the next step.

        Any process can stop the run at its start or at an evaluation. In `on_step`, the first process decides; if it
        never follows the request of another one, the run gets a warning. So does a run that ends at a stop which the
        first process has not requested.
        """
        end = self.step + self._stop_delay
        self._stops_of_others = {name: total for name, total in self._stops_of_others.items() if total < end}
        self.total = int(min(self.nodes.step_clock.total, end))

    def _run_users_hook(self, hook: Callable[..., Any], *arguments: object, name: str, hears_all_ranks: bool) -> Any:
        """The result of a hook. None if a model has blown up, and has made it raise here or end early."""
        self._callback_name = name
        self._hears_all_ranks = hears_all_ranks
        self._total_before_hook = self.total
        self._is_in_users_hook = True
        try:
            try:
                result = hook(self, *arguments)
            except Exception as error:
                if not self._excuses(error):
                    raise
                self.nodes.guard.has_monitoring_failed = True
                result = None
            self._stay_in_step(continues=False)
            return result
        except _HookAborted:
            return None
        finally:
            self._is_in_users_hook = False
            self._gathered_rows = []

    def _excuses(self, error: Exception) -> bool:
        """Whether a hook has seen a model that has blown up. Those of attackers do not count."""
        if is_instance(error, "optuna", "TrialPruned"):  # a request to end the call
            return False
        nodes = self.nodes
        reported = self.evaluator.reported
        honest = [node - nodes.ids.start for node in reported.honest_ids if node in nodes.ids]
        seen = [*(nodes.X[k] for k in honest), *map(reported.select_honest, self._gathered_rows)]
        is_non_finite = bool(nodes.finiteness.since[honest].any())
        return nodes.guard.excuses(error, *seen, *reported.model.parameters, is_non_finite=is_non_finite)

    def _stay_in_step(self, *, continues: bool) -> None:
        """Precedes each collective of a hook, and ends the hook. So it is every rank's next call, even after an error.

        In `on_step`, rank 0 speaks first. At the end of that hook it waits for no other rank, and all take its total.

        Raises:
            _HookAborted: Only some ranks continue with a collective, because the hook has raised on others.
        """
        world = self.nodes.world
        own = [int(continues), int(self.nodes.guard.has_monitoring_failed), int(self.nodes.step_clock.total)]
        if self._hears_all_ranks:
            known = all_gather_json(world, [own])
        else:
            first = world.agree(*own)
            known = world.all_gather_json(own) if first[0] else [first, own]
        continuing, failed, totals = zip(*known, strict=True)
        if all(continuing):
            return
        self._settle_total(totals)
        if not any(continuing):
            return
        if any(failed):
            raise _HookAborted
        raise ValueError("a callback calls run.mean_model() or run.parameters() on some ranks only; all must call it")

    def _settle_total(self, totals: Sequence[int]) -> None:
        """Takes the same total on all ranks after a hook, and notes if that overrules a stop. Rank 0's comes first."""
        own = int(self.nodes.step_clock.total)
        agreed = totals[0]
        if self._hears_all_ranks and min(totals) < self._total_before_hook:
            agreed = min(totals)
            if agreed < own:
                self._stops_of_others[self._callback_name] = agreed
        if agreed < self._total_before_hook:  # with a limit on the time, rank 0 may just ask some steps later
            self._ignored_stops.pop(self._callback_name, None)
        elif own < self._total_before_hook:
            self._ignored_stops.setdefault(self._callback_name, own)
        self.total = agreed


class Callback:
    """The methods of a callback. Your own callback needs no base class, and only the methods that it uses."""

    def on_start(self, run: Training) -> None:
        """Runs before the first evaluation. A resume repeats it only if it sets an attribute that checkpoints omit."""

    def on_step(self, run: Training) -> None:
        """Runs after each local step, and after the exchange if the step ends a round."""

    def metrics(self, run: Training) -> Mapping[str, Any]:
        """Returns further metrics of an evaluation, by name."""
        return {}

    def on_evaluation(self, run: Training, record: Mapping[str, Any]) -> None:
        """Runs after each evaluation, with its record in history.jsonl."""


class MovingAverage(Callback):
    """An exponential moving average of each node's parameters, or of the server's model; metrics of their mean."""

    def __init__(self, decay: float) -> None:
        self._decay = decay

    def on_start(self, run: Training) -> None:
        self._get_average(run).copy_(self._read_models(run))

    def on_step(self, run: Training) -> None:
        # not lerp_, whose rounding depends on the number of rows
        self._get_average(run).mul_(self._decay).add_(self._read_models(run) * (1 - self._decay))

    def _get_average(self, run: Training) -> Tensor:
        if run.evaluator.reported.follows_server:  # the average of a client that was away would contain its stale model
            return run.nodes.server(EMA_ROWS)
        return run.nodes.rows(EMA_ROWS)

    def _read_models(self, run: Training) -> Tensor:
        if run.evaluator.reported.follows_server:
            return ConsensusState(run.evaluator.reported).model
        return run.evaluator.reported.select_model(run.nodes.X)

    def metrics(self, run: Training) -> Mapping[str, Any]:
        average = self._get_average(run)
        if not run.evaluator.reported.follows_server:
            average = run.evaluator.reported.mean(average)
        loss, _ = run.evaluator.objective.train_loss(average)
        metrics = {"train_loss": loss} | run.evaluator.held_out.measure(average)
        return {f"ema_{name}": value for name, value in metrics.items()}


class SchedulerStepper(Callback):
    """Steps the nodes' learning-rate schedulers every `period` steps."""

    def __init__(self, period: int) -> None:
        self._period = period

    def on_step(self, run: Training) -> None:
        if run.step % self._period == 0:
            run.nodes.step_schedulers()


class UserCallback(Callback):
    """A callback of the user: an object or a class with some of the HOOKS, or a function that serves as `metrics`.

    Its random numbers depend only on the seed and the step.

    Raises:
        ValueError: It is none of these.
    """

    def __init__(self, callback: Any) -> None:
        if isinstance(callback, type):
            with ignore_draws():
                callback = callback()
        self.wrapped = callback
        self._name = type(callback).__name__
        methods = {name: method for name in HOOKS if callable(method := getattr(callback, name, None))}
        if not methods and not callable(callback):
            raise ValueError(
                f"callbacks: a {self._name} is not a function, and has none of the methods {', '.join(HOOKS)}"
            )
        inherited = [getattr(Callback, name) for name in HOOKS]
        hooks = {name: method for name, method in methods.items() if getattr(method, "__func__", None) not in inherited}
        self._hooks = hooks if methods else {"metrics": callback}

    def _call(self, hook: str, run: Training, *arguments: object) -> Any:
        if hook not in self._hooks:
            return None
        precedes_workers = changing_datasets() if run.step == 0 else nullcontext()
        draws = seeded(run.nodes.config.seed, None, f"{hook} at step {run.step}")
        with precedes_workers, ignore_draws(), draws, forbid_changes():
            # To hear all ranks after each step, rank 0 would have to wait for the slowest one.
            hears_all_ranks = hook != "on_step"
            return run._run_users_hook(self._hooks[hook], *arguments, name=self._name, hears_all_ranks=hears_all_ranks)

    def on_start(self, run: Training) -> None:
        if model_constants:  # only a trial pass shows which buffers the user's own layers change
            require_untrained(run.nodes.template, run.nodes.shared_buffers)
        self._call("on_start", run)

    def on_step(self, run: Training) -> None:
        self._call("on_step", run)

    def metrics(self, run: Training) -> Mapping[str, Any]:
        metrics = self._call("metrics", run)
        if not isinstance(metrics, Mapping | None):
            raise ValueError(f"a callback must return a dict of metrics or None, got a {type(metrics).__name__}")
        return all_gather_json(run.nodes.world, [dict(flatten_metrics(metrics or {}))])[0]

    def on_evaluation(self, run: Training, record: Mapping[str, Any]) -> None:
        self._call("on_evaluation", run, dict(record))
        if "on_evaluation" in self._hooks:  # an excused error in it ends the run at this evaluation
            guard = run.nodes.guard
            guard.has_monitoring_failed = any(all_gather_json(run.nodes.world, [guard.has_monitoring_failed]))
