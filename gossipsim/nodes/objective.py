"""The smooth part of a problem as oracles that change no state: `nodes.loss`, `hvp`, `forward`, further gradients."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from functools import cached_property
from typing import get_args

import numpy as np
import torch
from torch import Tensor

from gossipsim.data.groups import split_like_train_set
from gossipsim.data.partition import targets_to_classes
from gossipsim.data.problem import Problem
from gossipsim.data.splits import Batch, Split
from gossipsim.engines.base import Engine, EngineContext
from gossipsim.engines.function_calls import FunctionCall
from gossipsim.engines.layout import aligned
from gossipsim.engines.queries import CHOSEN, Data, Oracle, Query
from gossipsim.engines.reading import cast_tensor
from gossipsim.utils.streams import generator
from gossipsim.world import World

COUNTED_ORACLES = {"loss": "function_evals", "hvp": "hvp_evals"}
"""Oracle -> its counter in the records. The engine counts gradients."""


class ObjectiveOracles:
    """Checks and counts the calls, and finds their samples.

    Attributes:
        counts: The `COUNTED_ORACLES` of each hosted node, in batches: (n, 2).
    """

    def __init__(self, context: EngineContext, world: World) -> None:
        self._context = context
        self._world = world
        self.counts = np.zeros((len(context.ids), len(COUNTED_ORACLES)), dtype=np.int64)

    def build_query(
        self,
        oracle: Oracle,
        data: Data | Tensor,
        at: Tensor | None,
        V: Tensor | None = None,
        call: FunctionCall | None = None,
    ) -> Query:
        """The query for the arguments of a call. The first one on "val" is collective.

        Raises:
            ValueError: An argument is invalid, or the run is private.
        """
        context = self._context
        if isinstance(data, str) and data not in get_args(Data):
            raise ValueError(f'{oracle}: data must be "batch", "shard", "val" or positions, got {data!r}')
        operation = f'nodes.{oracle}(data="{data}")' if isinstance(data, str) else f"nodes.{oracle}(data=positions)"
        if call is not None:
            operation = "nodes.forward" if oracle == "forward" else "nodes.grad(loss=...)"
            self._check_call(operation, call)
        if context.config.privacy is not None:
            raise ValueError(
                f"epsilon would be invalid, because {operation} reads samples without clipping and noise; use only "
                "nodes.grad() on batches, or train without privacy"
            )
        points = context.X if at is None else self._check_rows(oracle, "at", at)
        directions = None if V is None else self._check_rows(oracle, "V", V)
        if not isinstance(data, str):
            query = Query(oracle, CHOSEN, points, directions, call=call)
            return self.choose_samples(query, self._check_positions(oracle, data))
        if data == "val":
            _ = self._validation  # processes without acting nodes must take part too
        readers = {"batch": None, "shard": self._read_shard, "val": self._read_validation_share}
        return Query(oracle, data, points, directions, readers[data], call=call)

    def _check_call(self, operation: str, call: FunctionCall) -> None:
        """Raises ValueError if the run cannot call a strategy's function, or if its arguments do not fit."""
        from gossipsim.tasks.functions import FunctionTask

        context = self._context
        if context.task is None:
            raise ValueError(f"{operation} needs the batch, which only your own loop has; use gs.train")
        if isinstance(context.task, FunctionTask):
            raise ValueError(f"{operation} needs a model and batches, which gs.minimize does not have; use gs.train")
        if context.config.accumulate > 1:
            raise ValueError(
                f"{operation} passes a whole batch to its function, but accumulate divides batches; remove accumulate, "
                "and lower batch_size if memory is short"
            )
        if not callable(call.function):
            raise ValueError(f"{operation}: expected a function (model, batch, *entries), got {call.function!r}")
        for index, argument in enumerate(call.args):
            is_list = isinstance(argument, list | tuple) or (
                isinstance(argument, Tensor | np.ndarray) and argument.ndim
            )
            if not is_list or len(argument) != len(context.ids):
                given = f"has {len(argument)} entries" if is_list else f"is a {type(argument).__name__}"
                raise ValueError(
                    f"{operation}: each of args must be a matrix or a list with one entry per hosted node, here "
                    f"{len(context.ids)}, but args[{index}] {given}; write args=(values,) for a single one, and bind "
                    "a common value with functools.partial"
                )

    def choose_samples(self, query: Query, positions: Tensor) -> Query:
        """The query for the samples at these positions (n, b) in the shards."""
        context = self._context
        return query._replace(
            positions=positions, read_samples=lambda k: context.load_batch(context.batches.shard(k)[positions[k]], k)
        )

    def _check_positions(self, oracle: str, data: object) -> Tensor:
        positions = torch.as_tensor(data) if isinstance(data, Tensor | np.ndarray | list) else torch.empty(())
        nodes = len(self._context.ids)
        is_integer = not (positions.is_floating_point() or positions.dtype == torch.bool)
        if not is_integer or positions.ndim != 2 or len(positions) != nodes or not positions.shape[1]:
            given = f"{tuple(positions.shape)} of {positions.dtype}" if positions.ndim else repr(data)
            raise ValueError(f"{oracle}: positions must be integers ({nodes}, b), a row per hosted node, not {given}")
        return positions.long() if positions.is_meta else positions.to("cpu", torch.int64)

    def check_range(self, query: Query, rows: Sequence[int]) -> None:
        """Raises ValueError if one of these nodes lacks a chosen sample."""
        if query.positions is None or query.positions.is_meta:
            return
        for k, positions in zip(rows, query.positions.numpy()[list(rows)], strict=True):
            samples = self.count_samples(k, "shard")
            if len(outside := positions[(positions < 0) | (positions >= samples)]):
                problem = f"node {self._context.ids[k]} has the positions 0 to {samples - 1}, but not {outside[0]}"
                raise ValueError(f"{query.oracle}: {problem}")

    def count(self, query: Query, rows: Sequence[int], engine: Engine) -> None:
        """Counts a call. A shard or a share of the validation set counts as the batches that would hold it."""
        if query.oracle == "grad" and query.data == "batch":  # a pass over the shard can end with a small batch
            engine.gradient_evals += len(rows)
            engine.sample_gradients += engine.count_batch_samples(rows)
            return
        for k in rows:
            if query.data == CHOSEN:
                samples, calls = query.width, 1
            else:
                samples = self.count_samples(k, query.data)
                calls = math.ceil(samples / self.count_samples(k, "batch"))
            if query.oracle == "grad":
                engine.gradient_evals += calls
                engine.sample_gradients += samples
            else:
                counter = "loss" if query.oracle == "forward" else query.oracle
                self.counts[k, list(COUNTED_ORACLES).index(counter)] += calls

    def count_samples(self, k: int, data: Data) -> int:
        """The size of the k-th node's batch, shard, or share of the validation set."""
        batches = self._context.batches
        if data == "batch":
            return int(batches.sizes[k])
        return len(batches.shard(k) if data == "shard" else self._validation[1][k])

    def _check_rows(self, oracle: str, name: str, rows: Tensor) -> Tensor:
        X = self._context.X
        if not isinstance(rows, Tensor) or rows.shape != X.shape:
            given = tuple(rows.shape) if isinstance(rows, Tensor) else repr(rows)
            raise ValueError(f"{oracle}: {name} must be {tuple(X.shape)}, a row per hosted node, not {given}")
        return aligned(rows.detach().to(X))

    def _read_shard(self, k: int) -> Batch:
        return self._context.load_batch(self._context.batches.shard(k), k)

    def _read_validation_share(self, k: int) -> Batch:
        context = self._context
        val, shares = self._validation
        samples = val.take(shares[k].to(val.device))
        if Problem(context.task).loads_batches:  # indices, and the seeds of their transforms
            return samples[0], torch.zeros_like(shares[k])
        inputs, targets = (cast_tensor(values, context.X.device, context.X.dtype) for values in samples)
        return inputs, targets  # type: ignore[return-value]

    @cached_property
    def _validation(self) -> tuple[Split, list[Tensor]]:
        """The validation set, and the samples of each hosted node in it."""
        problem = Problem(self._context.task)
        if not (val := problem.splits.get("val")):
            raise ValueError(
                'data="val" needs a validation set, but the run has none; pass `val` to gs.train or to the task, set '
                '`val_size` of a built-in task, or use data="shard"'
            )
        shares = problem.val_shards
        if shares is None or len(shares) != self._world.nodes:
            shares = self._deal_validation_set(val)
        if empty := [node for node, share in enumerate(shares) if not len(share)]:
            raise ValueError(
                f'data="val": node {empty[0]} gets none of the {len(val)} validation samples; pass a larger `val`, or '
                "one per node"
            )
        return val, [shares[key] for key in self._context.keys]

    def _deal_validation_set(self, val: Split) -> list[Tensor]:
        """Shares with the class proportions of the nodes' shards, or random ones without classes. Collective."""
        context = self._context
        val_classes = targets_to_classes(val.labels, context.task.num_classes)
        by_node = self._gather_class_counts(has_classes=val_classes is not None)
        if val_classes is None or any(len(counts) == 1 for counts in by_node):
            val_classes = torch.zeros(len(val), dtype=torch.int64)
            by_node = [[sum(counts)] for counts in by_node]
        labels = torch.cat([torch.repeat_interleave(torch.tensor(counts)) for counts in by_node])
        shards = torch.split(torch.arange(len(labels)), [sum(counts) for counts in by_node])
        stream = generator(context.config.seed, None, "val partition")
        return split_like_train_set(labels, shards, val_classes.cpu(), stream)

    def _gather_class_counts(self, *, has_classes: bool) -> list[list[int]]:
        """The training samples per class of all N nodes, or only their number. A process may have no other labels."""
        context = self._context
        hosted = []
        for k, key in enumerate(context.keys):
            shard = context.batches.shard(k).to(context.train.device)
            counts = [len(shard)]
            if has_classes:
                classes = targets_to_classes(context.train.take_labels(shard), context.task.num_classes)
                counts = counts if classes is None else classes.bincount(minlength=2).tolist()
            hosted.append((key, counts))
        meter = self._world.transport.meter
        account, meter.account = meter.account, "monitoring"  # not a message of the algorithm
        texts = self._world.all_gather_text(json.dumps(hosted))
        meter.account = account
        return [counts for _, counts in sorted(entry for text in texts for entry in json.loads(text))]
