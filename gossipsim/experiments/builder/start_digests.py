"""Digests of what a run starts with: its samples, its initial weights and the structure of its model.

They show changes that the key misses, such as an edited file of a data set. They are part of the record of a run's
inputs; see :mod:`~gossipsim.experiments.builder.inputs`. Nothing here calls a loss or takes a step.
"""

from __future__ import annotations

import hashlib
import math
import platform
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from gossipsim.data.columns import OnDemand, Values, list_parts
from gossipsim.data.forms import PerNode
from gossipsim.data.in_memory import Held
from gossipsim.data.problem import ROLES, Problem
from gossipsim.data.samples import READ_BATCH_SIZE
from gossipsim.data.sparse import SparseRows
from gossipsim.engines.node import read_attributes, restore_attributes
from gossipsim.experiments.builder.cache import FACT_BYTES, cached, select_specs
from gossipsim.experiments.builder.clients import list_node_names
from gossipsim.experiments.builder.facts import RunObjects
from gossipsim.experiments.builder.inspection import has_user_code
from gossipsim.experiments.builder.node_config import build_node_config
from gossipsim.experiments.builder.probe import probe
from gossipsim.results.existing import is_own_seed
from gossipsim.spec.config import RunSpec
from gossipsim.spec.given import find_object_paths
from gossipsim.spec.introspection.identity import ObjectHasher, identify_object
from gossipsim.spec.introspection.values import DIGITS, UNKNOWN, describe_object
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.outputs import get_logits
from gossipsim.trainers.outputs import list_tensors
from gossipsim.utils.streams import seeded
from gossipsim.utils.trials import TRIAL_ERRORS, trial_mode
from gossipsim.world.processes import single_thread_mode

Start = dict[str, Any]
"""The "platform", the "digests" by part, the "objects" for joins, and some "outputs" of the model."""

SAMPLES = "samples"
SHARDS = "shards"
STRUCTURE = "module structure"
FROZEN = "frozen weights"
WEIGHTS = "initial weights"

MAX_BATCHED_SAMPLES = 100_000
MAX_LAZY_SAMPLES = 4 * READ_BATCH_SIZE
"""Evenly spaced samples that are read from a set that loads its batches, and from one that exceeds the memory."""

SKETCH_LENGTH = 8
MAX_SKETCHED_ENTRIES = 1 << 16
"""Larger tensors enter a sketch with this many evenly spaced entries."""

ROUNDING_TOLERANCE = 1e-4
"""Relative difference of samples and weights that another processor may cause. float32 itself has 1e-7."""

OUTPUT_TOLERANCE = 1e-3
"""The same for the outputs of a model, whose layers amplify it."""


class Digest(NamedTuple):
    """Identifies values exactly, and also up to rounding.

    Attributes:
        bits: A digest of everything; UNKNOWN if a value cannot be identified.
        discrete: A digest of everything but the floating-point numbers.
        sketch: Random sums of the floating-point numbers.
    """

    bits: str
    discrete: str = UNKNOWN
    sketch: Sequence[float] = ()


def describe_start(run: RunSpec) -> Start:
    """Builds the objects of a run, and digests them. Raises what building them raises."""
    with single_thread_mode():
        objects, facts = probe(run)
        model = build_node_config(objects, facts).initial_model(0).cpu()
        trainable = [p.data for p in model.parameters() if p.requires_grad]
        key = select_specs(run, "model")
        digests = {
            SAMPLES: cached("digest of samples", key, lambda: _digest_samples(objects), lambda _: FACT_BYTES),
            SHARDS: _digest_values(_list_shards(objects)),
            **_digest_model(model),
            WEIGHTS: _digest_values([*trainable, *model.buffers()]),
        }
        outputs = []
        if has_user_code(run.model):
            outputs = _compute_outputs(model, objects.data.task.input_shape)
    portable = _digest_objects(run, digests)
    return {"platform": digest_platform(), "digests": digests, "objects": portable, "outputs": outputs}


def explain_changed_start(stored: Start, current: Start) -> str | None:
    """Names the parts that differ; None if all agree. Another processor or version of a library may round otherwise."""
    may_round = stored["platform"] != current["platform"]
    changed = []
    for name, digest in current["digests"].items():
        earlier = stored["digests"].get(name, Digest(UNKNOWN))
        if UNKNOWN in (digest.bits, earlier.bits):
            return f"its {name} cannot be compared"
        if not _agree(digest, earlier, may_round=may_round):
            changed.append(name)
    return f"it differs in the {', '.join(changed)}" if changed else None


def find_model_change(model: nn.Module, input_shape: Any, stored: Start) -> str | None:
    """What distinguishes a new initial model from that of a run, apart from the values that the run has stored."""
    if stored.get("platform") == digest_platform():  # another version of torch may print its layers differently
        for name, digest in _digest_model(model).items():
            if digest.bits != Digest(*stored["digests"][name]).bits:
                return name
    if not stored.get("outputs"):
        return None
    outputs = _compute_outputs(model, input_shape)
    if outputs and not _are_close(outputs, stored["outputs"], OUTPUT_TOLERANCE):
        return "forward pass"
    return None


def _agree(first: Digest, second: Digest, *, may_round: bool) -> bool:
    if first.bits == second.bits:
        return True
    return may_round and first.discrete == second.discrete and _are_close(first.sketch, second.sketch)


def _are_close(first: Sequence[float], second: Sequence[float], tolerance: float = ROUNDING_TOLERANCE) -> bool:
    return len(first) == len(second) and math.dist(first, second) <= tolerance * math.hypot(*second) + 1e-6


@cache
def digest_platform() -> str:
    """A digest of what determines the last bits of results: the processor, and the versions of the libraries."""
    file = Path("/proc/cpuinfo")
    lines = file.read_text().splitlines() if file.exists() else []
    processor = sorted({line for line in lines if line.startswith(("model", "vendor_id", "cpu family", "CPU part"))})
    versions = sys.version_info[:2], str(torch.__version__), np.__version__
    return _hash([processor, platform.machine(), torch.backends.cpu.get_cpu_capability(), versions])


def digest_sets(task: Any) -> dict[str, tuple[int, str]]:
    """The size and the digest of each set, for the comparison between ranks."""
    datasets = Problem(task).datasets
    return {role: (len(data.tensors[0]), _digest_values(_read_set(task, role)).bits) for role, data in datasets.items()}


def _digest_samples(objects: RunObjects) -> Digest:
    """One digest for the samples of all sets, including those of other ranks."""
    task = objects.data.task

    def read_all() -> Iterator[object]:
        for role in Problem(task).datasets:
            yield from _read_set(task, role)
        if isinstance(task, DatasetTask) and task.texts is not None and task.texts.layout.form == "chat":
            yield str(task.tokenizer.chat_template)
        if objects.data.hosting.rows is not None:
            yield [sets for _, sets in objects.data.hosting.answers["digests"]]

    try:
        return _digest_values(read_all())
    except Exception:  # a sample cannot be read; the run reports that, if it needs the sample
        return Digest(UNKNOWN)


def _read_set(task: Any, role: str) -> Iterator[object]:
    """The samples that this rank has, some at a time. Reading must not advance a random generator of the data set."""
    problem = Problem(task)
    data = problem.datasets[role]
    yield len(data.tensors[0])
    if not (isinstance(data, Held) and data.samples.randomness == "own"):
        yield from _read_tensors(data.tensors)
    sources = task.sources[role] if problem.loads_batches else ()
    for source in sources:
        if source.is_remote or source.randomness == "own":
            continue
        for indices in _spread_indices(len(source), MAX_BATCHED_SAMPLES):
            with seeded(0, None, "data set"):
                samples = source.samples(indices)
            yield samples
    if role == "train" and isinstance(task, DatasetTask) and task.order is not None:
        yield [source.selected for source in task.order.sources.sources]


def _read_tensors(tensors: Sequence[Values]) -> Iterator[object]:
    for tensor in tensors:
        for values in list_parts(tensor):
            if isinstance(values, OnDemand):
                for indices in _spread_indices(len(values), MAX_LAZY_SAMPLES):
                    yield values[list(indices)]
            elif isinstance(values, SparseRows):
                yield values.matrix.data, values.matrix.indices, values.matrix.indptr
            else:
                yield values


def _spread_indices(length: int, max_count: int) -> Iterator[range]:
    """At most `max_count` evenly spaced indices, in batches."""
    indices = range(0, length, -(-length // max_count))
    return (indices[start : start + READ_BATCH_SIZE] for start in range(0, len(indices), READ_BATCH_SIZE))


def _list_shards(objects: RunObjects) -> Iterator[object]:
    """Which node gets which samples, and in which order."""
    data = objects.data
    yield torch.cat(data.shards), [len(shard) for shard in data.shards]
    if names := list_node_names(objects.run, data.task, data.partition):
        problem = Problem(data.task)
        yield names, problem.test_shards, problem.val_shards
    if data.order is not None:
        yield [np.concatenate(source.first_pass) for source in data.order.sources.sources]


def _digest_model(model: nn.Module) -> dict[str, Digest]:
    """Digests of the parts of a model that a result does not store."""
    layers = [(name, type(module).__name__, module.extra_repr()) for name, module in model.named_modules()]
    shapes = [(name, tuple(p.shape), p.requires_grad) for name, p in model.named_parameters()]
    fixed = [p.data for p in model.parameters() if not p.requires_grad]
    fixed += [buffer for buffer in model.buffers() if buffer.layout != torch.strided]
    text = re.sub(r" at 0x\w+", "", repr([layers, shapes]))
    copies = (tensor.clone() for tensor in fixed)  # reading the memory itself would end its sharing
    return {STRUCTURE: _digest_values([text]), FROZEN: _digest_values(copies)}


@torch.no_grad()
@trial_mode()
def _compute_outputs(model: nn.Module, input_shape: Any) -> list[float]:
    """Some outputs for random inputs, with random trainable weights; none if the model needs other inputs."""
    buffers = [buffer for buffer in model.buffers() if buffer.is_floating_point() and buffer.layout == torch.strided]
    parameters = [p for p in model.parameters() if p.requires_grad]
    values = [tensor.data for tensor in (*parameters, *buffers)]
    attributes = read_attributes(model)
    outputs = []
    full_precision = torch.autocast("cpu", enabled=False)  # the user may load a model within their own autocast
    # Stored outputs depend on the name of the stream.
    with single_thread_mode(), seeded(0, None, "fingerprint"), full_precision:
        for p in parameters:
            p.data = torch.randn(p.shape, dtype=p.dtype) / math.sqrt(max(1, math.prod(p.shape[1:])))
        for buffer in buffers:
            buffer.data = torch.ones_like(buffer)
        for dtype in (parameters[0].dtype, torch.int64):
            with suppress(*TRIAL_ERRORS):
                output = model.eval()((2 * torch.rand(2, *input_shape)).to(dtype))
                with suppress(ValueError):
                    output = get_logits(output)
                outputs = list_tensors(output)[0].flatten()[:16].double().tolist()
                break
    for tensor, value in zip((*parameters, *buffers), values, strict=True):
        tensor.data = value
    restore_attributes(model, attributes)
    return outputs if all(map(math.isfinite, outputs)) else []


def _digest_objects(run: RunSpec, digests: Mapping[str, Digest]) -> dict[str, str]:
    """The digests by which a join recognizes the Python objects of a run, by class path.

    Unlike the key, they have the samples of a data set instead of its attributes, and leave out the script's seed.
    """
    sets = find_object_paths([run.task["params"].get(role) for role in ROLES])
    portable = {}
    for path in find_object_paths(run.key_fields):
        skipped: list[object] = []
        contents = []
        if path in sets:
            skipped = _list_sets(path.value)
            contents = [digests[SAMPLES].bits]
        elif path == run.model["class"] and isinstance(path.value, nn.Module):  # reading them would end their sharing
            skipped = list(path.value.parameters())
            contents = [digests[WEIGHTS].bits, digests[FROZEN].bits]
        values = cached("values of an object", path, lambda: describe_object(path.value, skipped))  # noqa: B023
        seedless = {name: digest for name, (digest, text) in values.items() if not is_own_seed(name, text, run.seed)}
        if UNKNOWN not in (*seedless.values(), *contents):
            portable[str(path)] = _hash([seedless, contents])
    return portable


def _list_sets(data: object) -> list[object]:
    """The data sets without their loaders, whose settings are not in the samples."""
    if isinstance(data, PerNode):
        return [part for entry in data.data for part in _list_sets(entry)] if isinstance(data.data, tuple) else []
    return [data.dataset if isinstance(data, DataLoader) else data]


def _hash(value: object) -> str:
    return identify_object(value).digest[:DIGITS]


def _digest_values(values: Iterable[object]) -> Digest:
    """The digest of a stream of values, of which only one is in memory at a time."""
    discrete = hashlib.sha256()
    floats = _Floats()
    for value in values:
        identity = _DiscreteHasher(floats).identify(value)
        if identity.unknown:
            return Digest(UNKNOWN)
        discrete.update(identity.digest.encode())
    bits = _hash([discrete.hexdigest(), floats.bits.hexdigest()])
    return Digest(bits, discrete.hexdigest()[:DIGITS], floats.sketch.tolist())


class _Floats:
    """The floating-point numbers of a stream: their SHA-256, and a count sketch (Charikar et al., 2002).

    The distance between two sketches estimates the distance between the numbers.
    """

    def __init__(self) -> None:
        self.bits = hashlib.sha256()
        self.sketch = np.zeros(SKETCH_LENGTH)
        self._count = 0

    def add(self, numbers: Any) -> None:
        """Adds a float, an array or a tensor."""
        self.bits.update(identify_object(numbers).digest.encode())
        flat = numbers.detach().reshape(-1) if isinstance(numbers, Tensor) else np.ravel(numbers)
        chosen = flat[:: len(flat) // MAX_SKETCHED_ENTRIES + 1]
        if isinstance(chosen, Tensor):
            chosen = chosen.cpu().double().numpy()
        buckets, weights = _draw_buckets()
        start = self._count % MAX_SKETCHED_ENTRIES
        places = slice(start, start + len(chosen))
        terms = weights[places] * np.where(np.isfinite(chosen), chosen, 0.0)
        self.sketch += np.bincount(buckets[places], terms, SKETCH_LENGTH)
        self._count += len(chosen)


@cache
def _draw_buckets() -> tuple[Any, Any]:
    """A bucket and a weight for each position. With mere signs, a sum could show the value of a sample."""
    generator = np.random.RandomState(0)  # its stream is the same in all versions of numpy
    size = 2 * MAX_SKETCHED_ENTRIES
    return generator.randint(SKETCH_LENGTH, size=size), generator.uniform(-1, 1, size)


class _DiscreteHasher(ObjectHasher):
    """Counts floating-point numbers only by their shape, and passes their values on."""

    def __init__(self, floats: _Floats) -> None:
        super().__init__(lambda content: hashlib.sha256(content).digest())
        self._floats = floats

    def digest(self, value: object, path: str) -> bytes:
        if type(value) is Tensor:
            is_float = value.is_floating_point() and value.layout == torch.strided
        else:
            is_float = isinstance(value, float) or (isinstance(value, np.ndarray) and value.dtype.kind == "f")
        if not is_float:
            return super().digest(value, path)
        self._floats.add(value)
        return super().digest(tuple(getattr(value, "shape", ())), path)
