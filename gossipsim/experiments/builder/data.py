"""The data of a run: the shards of its nodes, and the tensors that they read.

:func:`split_task` divides the training samples of a task among the nodes, and returns them as :class:`RunData`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from gossipsim.data.assigned import FromFile
from gossipsim.data.feature_shift import FeatureShift
from gossipsim.data.groups import Groups, split_like_train_set
from gossipsim.data.owner_files import peek_partition, read_indices
from gossipsim.data.partition import run_partition, targets_to_classes, transform_inputs
from gossipsim.data.problem import Problem
from gossipsim.data.sources import LoaderOrder
from gossipsim.data.stand_ins import pad_rows
from gossipsim.experiments.builder.cache import MIB, cached, select_specs
from gossipsim.experiments.builder.clients import explain_renumbering, lists_samples
from gossipsim.experiments.builder.tasks import get_hosting, get_loader_order
from gossipsim.network import Byzantine
from gossipsim.spec.build import build_callable
from gossipsim.spec.config import RunSpec
from gossipsim.spec.config.origins import config_errors_at
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.task import Task
from gossipsim.trainers.algorithm.building import seeded_build
from gossipsim.trainers.components import SampleSets
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.streams import generator
from gossipsim.world.hosting import Hosting


@dataclass(frozen=True)
class RunData:
    """A task, split among the nodes of one run.

    Attributes:
        task: The task, adapted to the model.
        partition: The partition of the training samples; None if the task defines its own shards.
        shards: The training samples of each node, as non-empty index tensors.
        order: The data order if DataLoaders define it.
        reads_labels: Whether the partition has read the labels. Saved indices do not, and may follow anything.
        is_trimmed: Whether the task has only the training samples of this rank, already transformed.
    """

    task: Task
    partition: Any
    shards: list[torch.Tensor]
    order: LoaderOrder | None
    hosting: Hosting
    seed: int
    reads_labels: bool = False
    is_trimmed: bool = False

    @property
    def loaded_nodes(self) -> range:
        """The nodes whose samples this process has loaded. The shards of the others index stand-ins."""
        if self.hosting.rows is None and not self.is_trimmed:
            return range(len(self.shards))
        return self.hosting.hosted

    @config_errors_at("partition")
    def split_test_set(self) -> list[torch.Tensor] | None:
        """The test samples of each node: its own set, those of its groups, or its proportions of the classes.

        None if the nodes have the same distribution, or if it is unknown which samples resemble a node's data.
        """
        problem = Problem(self.task)
        if len(self.shards) == 1:
            return None
        if self._has_test_set_per_node():
            return list(problem.test_shards)
        if "test" not in problem.splits or are_homogeneous(self.partition, self.task) or self._splits_by_inputs():
            return None
        stream = generator(self.seed, None, "test partition")
        if needs_groups(self._get_base_partition()):
            return self._split_test_groups(stream)
        classes = self._read_classes()
        if classes is None:
            return None
        return split_like_train_set(classes["train"], self.shards, classes["test"], stream)

    def assumes_label_skew(self) -> bool:
        """Whether the test set is divided by class, although the nodes' data may differ in more than their classes."""
        partition = self._get_base_partition()
        if self.reads_labels or needs_groups(partition) or are_homogeneous(partition, self.task):
            return False
        return not self._has_test_set_per_node() and self.split_test_set() is not None

    def _has_test_set_per_node(self) -> bool:
        uses_own_shards = self.partition is None or isinstance(self.task, DatasetTask)
        return uses_own_shards and Problem(self.task).test_shards is not None

    def _get_base_partition(self) -> Any:
        """The partition without feature shifts, which the test samples get too."""
        partition = self.partition
        while isinstance(partition, FeatureShift):
            partition = partition.base
        return partition

    def _splits_by_inputs(self) -> bool:
        """Whether the nodes' inputs are known to differ in a way that the test set cannot follow."""
        partition = self._get_base_partition()
        if partition is None:
            return False
        params = get_signature(partition).parameters
        if "inputs" in params or hasattr(partition, "transform"):
            return True
        return "groups" in params and not needs_groups(partition)

    def _split_test_groups(self, stream: torch.Generator) -> list[torch.Tensor] | None:
        """The test samples of each node's groups. Those of other groups belong to no node."""
        groups = get_groups(self.task)
        test_groups = Problem(self.task).test_groups
        if groups is None or test_groups is None:
            return None
        test_index = Groups.of(test_groups).among(groups.names)
        has_owner = torch.isin(test_index, groups.index[torch.cat(self.shards)])
        shards = split_like_train_set(groups.index, self.shards, test_index, stream)
        return [shard[has_owner[shard]] for shard in shards]

    def _read_classes(self) -> dict[str, torch.Tensor] | None:
        """The class of each sample of "train" and "test"; None unless both have classes."""
        splits = Problem(self.task).splits
        by_role: dict[str, torch.Tensor] = {}
        for role in ("train", "test"):
            if (
                role not in splits
                or (classes := targets_to_classes(splits[role].labels, self.task.num_classes)) is None
            ):
                return None
            by_role[role] = classes.cpu()
        return by_role

    def lacks_test_owners(self) -> bool:
        """Whether the nodes of a classification differ, but no test sample is known to belong to any of them."""
        if (test_shards := self.split_test_set()) is not None:
            return not any(map(len, test_shards))
        nodes_differ = len(self.shards) > 1 and not are_homogeneous(self.partition, self.task)
        return nodes_differ and self._read_classes() is not None

    @config_errors_at("partition")
    def shift_test_inputs(self, test_shards: list[torch.Tensor] | None) -> torch.Tensor | None:
        """The test inputs with the feature shift of each sample's node; None without a shift."""
        if test_shards is None or not isinstance(self.partition, FeatureShift):
            return None
        inputs = Problem(self.task).datasets["test"].tensors[0]
        return self.partition.transform(inputs, test_shards, generator(self.seed, None, "test feature shift"))

    def transform_inputs(self) -> torch.Tensor:
        """The training inputs after the transform of the partition."""
        inputs = self.task.train.tensors[0]
        if self.is_trimmed:
            return inputs
        with config_errors_at("partition"):
            return transform_inputs(self.partition, inputs, self.shards, generator(self.seed, None, "feature shift"))

    def read_samples(self, dtype: torch.dtype, flipping: Byzantine | None = None) -> SampleSets:
        """The tensors of all sets. The attackers among `flipping` train on flipped labels."""
        splits = Problem(self.task).splits
        held_out = {name: (split.inputs, split.labels) for name, split in splits.items() if name != "train" and split}
        inputs = self.transform_inputs()
        targets = self.task.train.tensors[1] if flipping is None else self._flip_labels(flipping)
        rows = self.hosting.rows
        if rows is not None and type(inputs) is torch.Tensor and inputs.is_floating_point() and inputs.dtype != dtype:
            inputs = pad_rows(inputs[rows].to(dtype), rows.start, len(inputs))  # converting stand-ins allocates them
        return SampleSets((inputs, targets), held_out)

    def _flip_labels(self, byzantine: Byzantine) -> torch.Tensor:
        targets = self.task.train.tensors[1]
        flipped = targets.clone()
        nodes = self.hosting.hosted if self.is_trimmed else range(len(self.shards))
        for shard in (self.shards[node] for node in nodes if not byzantine.honest[node]):
            labels = targets[shard]
            flipped[shard] = torch.where(labels < 0, labels, self.task.num_classes - 1 - labels)
        return flipped


def get_groups(task: Task) -> Groups | None:
    """The groups of the training samples."""
    values = Problem(task).groups
    return None if values is None else Groups.of(values)


def needs_groups(partition: Any) -> bool:
    """Whether a partition, or the one that it is based on, requires the groups of the samples."""
    if partition is None:
        return False
    param = get_signature(partition).parameters.get("groups")
    return (param is not None and param.default is param.empty) or needs_groups(getattr(partition, "base", None))


def are_homogeneous(partition: Any, task: Task) -> bool:
    """Whether the shards have the same distribution. The task tells if it defines them."""
    return bool(Problem(task).homogeneous if partition is None else getattr(partition, "homogeneous", False))


def split_task(run: RunSpec, task: Task) -> RunData:
    """Gives each node its shard."""
    nodes = run.network["nodes"]

    def apply_partition() -> tuple[list[torch.Tensor], bool]:
        with seeded_build("partition", run.seed, run.partition):
            try:
                shards, reads_labels = partition_train_set(
                    partition, task, nodes, generator(run.seed, None, "partition")
                )
            except ValueError as error:
                if cause := explain_renumbering(run, partition):
                    raise ValueError(f"{error}; {cause}") from error
                raise
            return check_shards(shards, nodes, run.partition["class"]), reads_labels

    if (own_shards := Problem(task).shards) is not None:
        partition = None
        reads_labels = False
        with config_errors_at("task"):
            own_shards = _read_shards(own_shards, len(Problem(task).train))
            if nodes == 1 and len(own_shards) > 1:
                own_shards = [_pool_shards(task, own_shards)]
            shards = check_shards(own_shards, nodes, "the task's shards")
    else:
        with seeded_build("partition", run.seed, run.partition):
            partition = build_callable(run.partition)
        key = select_specs(run, "partition", "seed")
        shards, reads_labels = cached("shards", key, apply_partition, lambda split: _estimate_shard_bytes(split[0]))
    return RunData(task, partition, shards, get_loader_order(task), get_hosting(run), run.seed, reads_labels)


def _pool_shards(task: Task, shards: list[torch.Tensor]) -> torch.Tensor:
    """The samples of all clients, for a single node."""
    if Problem(task).loads_batches or get_loader_order(task) is not None:  # a batch would come from several sources
        raise ValueError(
            "one node cannot pool data per node that has DataLoaders, a training_step, collate or a tokenizer; "
            "pass one data set, such as a ConcatDataset"
        )
    return torch.cat(shards)


def _read_shards(shards: Iterable[Any], samples: int) -> list[torch.Tensor]:
    """The indices of each node, from any sequences or masks."""
    return [
        shard
        if isinstance(shard, torch.Tensor) and shard.dtype == torch.int64
        else torch.from_numpy(read_indices(shard, samples, f"the shard of node {node}"))
        for node, shard in enumerate(shards)
    ]


def _estimate_shard_bytes(shards: list[torch.Tensor]) -> int:
    """Shards get a quarter of the budget of the cache, in at most 1024 entries."""
    return max(MIB // 4, 4 * sum(shard.nbytes for shard in shards))


class _ReadWatch(TorchFunctionMode):
    """A context that notes whether the values of a tensor are read, and not only its size."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self._tensor = tensor
        self.was_read = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.__name__ not in ("__len__", "__get__", "size", "numel", "dim"):
            self.was_read |= any(argument is self._tensor for argument in args)
        return func(*args, **(kwargs or {}))


def partition_train_set(
    partition: Any, task: Task, nodes: int, generator: torch.Generator
) -> tuple[list[torch.Tensor], bool]:
    """The shards that a partition makes of the training set of a task, and whether it has read the labels."""
    inputs, labels = task.train.tensors
    groups = get_groups(task)
    if groups is None and needs_groups(partition) and type(task) is DatasetTask:
        raise ValueError(
            "the samples have no groups; divide them yourself, and pass gs.per_node({name: samples, ...}), such as "
            "gs.per_node(dict(list(frame.groupby(column)))) for a DataFrame"
        )
    if groups is None and needs_groups(partition):
        raise ValueError(
            f"{type(task).__name__} has no groups: give it an attribute `groups` with a number or string for each "
            "sample"
        )
    if Problem(task).loads_batches and "inputs" in get_signature(partition).parameters:
        raise ValueError("it needs the inputs as one tensor, which training_step and collate rule out; use per_node")
    selected = task.selected if isinstance(task, DatasetTask) else None
    if selected is None or len(selected) == len(labels):
        selected = None
    else:
        groups = groups and Groups(groups.index[selected], groups.names)
        inputs = inputs[selected] if "inputs" in get_signature(partition).parameters else inputs
        labels = labels[selected]
    clients = nodes
    if nodes == 1 and isinstance(partition, FromFile):
        clients = peek_partition(partition.path).nodes or 1
    watch = _ReadWatch(labels)
    with watch:
        shards = run_partition(partition, labels, inputs, clients, generator, groups)
    shards = _read_shards(shards, len(labels))
    if nodes == 1 and lists_samples(partition):
        shards = [torch.cat(shards)]
    return shards if selected is None else [selected[shard] for shard in shards], watch.was_read


def check_shards(shards: list[torch.Tensor], nodes: int, source: str) -> list[torch.Tensor]:
    if len(shards) != nodes:
        raise ValueError(f"{source}: {len(shards)} shards for {nodes} nodes")
    for node, shard in enumerate(shards):
        if not len(shard):
            raise ValueError(
                f"{source}: node {node} has an empty shard ({sum(map(len, shards))} samples over {nodes} nodes); "
                "set min_samples to 1 or more where the partition has it, raise alpha, or use fewer nodes"
            )
    return shards
