"""Random streams keyed by (seed, node, purpose), never by ``seed + rank``.

Every draw of a simulation comes from a stream of its own: the order of node 3's data does not depend on where node 3
is hosted, on how many nodes there are, or on what another purpose has drawn. With the fixed order of sums in
:mod:`gossipsim.mixing`, that makes results independent of the number of processes. There are three ways to draw:

    generator                    a stream with a state, which a checkpoint stores
    draws, draw_by_key, ...      numbers that are a function of their arguments, so nothing is stored or sent
    global_stream, seeded, ...   contexts for code that draws from global generators, such as the user's model

``torch.Generator.manual_seed`` keeps only the low 32 bits of a seed on the CPU, so 77,000 streams would collide
with probability one half. The 624 words of the Mersenne Twister are therefore filled from a
:class:`numpy.random.SeedSequence`, which has 128 bits of entropy.
"""

from __future__ import annotations

import ctypes
import hashlib
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from numpy.random.mtrand import get_bit_generator, set_bit_generator
from numpy.typing import NDArray

Integers = NDArray[np.uint64]

_seeded_node: ContextVar[int | None] = ContextVar("seeded node", default=None)

_MT_WORDS = 624
_STATE_OFFSET = 24  # bytes before the words in torch's CPU generator state: seed, left, seeded, next
_GOLDEN_GAMMA = np.uint64(0x9E3779B97F4A7C15)  # the increment of SplitMix64

# The constants with which `SeedSequence.generate_state` expands its pool. numpy guarantees that they are stable.
_POOL_WORDS = 4
_POOL_HASHES = np.cumprod([0x8B51F9DD] + [0x58F38DED] * _MT_WORDS, dtype=np.uint32)
_POOL_MASKS = _POOL_HASHES[:-1].reshape(-1, _POOL_WORDS)
_POOL_FACTORS = _POOL_HASHES[1:].reshape(-1, _POOL_WORDS)


def derive_seed_sequence(seed: int, node: int | None, purpose: str) -> np.random.SeedSequence:
    """The entropy of one stream; ``node=None`` is the stream that all nodes share.

    Raises:
        ValueError: for a negative seed or node.
    """
    if seed < 0:
        raise ValueError(f"seed must be a non-negative integer, got {seed}")
    if node is not None and node < 0:
        raise ValueError(f"node must be a non-negative integer, got {node}")
    owner = "*" if node is None else node
    # Every stored result depends on this text and on its hash. Python's own `hash` differs between processes.
    digest = hashlib.sha256(f"{seed}/{owner}/{purpose}".encode()).digest()
    return np.random.SeedSequence(int.from_bytes(digest, "little"))


@lru_cache(maxsize=256, typed=True)
def stream_key(seed: int, node: int | None, purpose: str) -> tuple[int, int]:
    """Two 64-bit integers for one (seed, node, purpose)."""
    first, second = derive_seed_sequence(seed, node, purpose).generate_state(2, np.uint64)
    return int(first), int(second)


def generator(seed: int, node: int | None, purpose: str, device: torch.device | str = "cpu") -> torch.Generator:
    """A fresh generator for one (seed, node, purpose), on the CPU or (Philox, 64-bit seed) on a GPU.

    >>> import torch
    >>> a, b = generator(0, 1, "data"), generator(1, 0, "data")
    >>> bool(torch.rand((), generator=a) == torch.rand((), generator=b))
    False
    """
    if torch.device(device).type != "cpu":
        gpu_seed, _ = stream_key(seed, node, purpose)
        return torch.Generator(device).manual_seed(gpu_seed)
    return torch.Generator().set_state(_build_initial_state(seed, node, purpose))


@lru_cache(maxsize=256, typed=True)  # every node builds its model from the same stream
def _build_initial_state(seed: int, node: int | None, purpose: str) -> torch.Tensor:
    return _words_to_state(_generate_words(derive_seed_sequence(seed, node, purpose)))


def _generate_words(sequence: np.random.SeedSequence) -> NDArray[np.uint32]:
    """`sequence.generate_state(624)`, which takes numpy ten times as long."""
    words: NDArray[np.uint32] = ((sequence.pool ^ _POOL_MASKS) * _POOL_FACTORS).reshape(-1)
    words ^= words >> 16
    return words


class _QuickSeed(np.random.SeedSequence):
    """A seed for MT19937, which always asks for its 624 words."""

    def generate_state(self, n_words: int, dtype: Any = np.uint32) -> NDArray[Any]:
        if (n_words, dtype) == (_MT_WORDS, np.uint32):
            return _generate_words(self)
        words: NDArray[Any] = super().generate_state(n_words, dtype)
        return words


def _words_to_state(words: NDArray[np.unsignedinteger[Any]]) -> torch.Tensor:
    """The state of a generator on the CPU with these 624 words of 32 bits."""
    words[0] = 1 << 31  # as numpy's MT19937 does: not all bits are zero
    # torch has no way to pass the words, so overwrite them in a valid state, where each word takes 64 bits.
    state = torch.Generator().manual_seed(0).get_state()
    state.numpy()[_STATE_OFFSET : _STATE_OFFSET + 8 * _MT_WORDS].view(np.int64)[:] = words
    return state


def draws(seed: int, purpose: str, index: int) -> np.random.Generator:
    """The random numbers that all nodes share in event number `index`. They depend only on the arguments.

    They decide link failures and participation, identically on every process.

    >>> float(draws(0, "links", 7).random()) == float(draws(0, "links", 7).random())
    True
    """
    # Philox can start anywhere. Draws advance the low words of its counter, so events never overlap.
    bit_generator = np.random.Philox(key=stream_key(seed, None, purpose), counter=[0, 0, index, 0])
    return np.random.Generator(bit_generator)


def draw_uniform(seed: int, nodes: int, keys: Sequence[int] | None, purpose: str, index: int) -> NDArray[np.float64]:
    """A number of :func:`draws` in [0, 1) for each node, (N,). With `keys`, node k gets that of node `keys[k]`."""
    numbers = draws(seed, purpose, index).random(nodes)
    return numbers if keys is None else numbers[keys]


def draw_permutations(keys: Integers, passes: NDArray[np.integer[Any]], m: int) -> NDArray[np.int64]:
    """A permutation of m items for each of n streams, (n, m): a function of the stream's key, the pass and m.

    Sorts m numbers of the stream's own SplitMix64 generator. The pass determines the generator's starting point.

    Args:
        keys: results of :func:`stream_key`, (n, 2).
        passes: non-negative integers, (n,).

    Source: Steele, Lea and Flood, "Fast Splittable Pseudorandom Number Generators", OOPSLA 2014.
    """
    starts = _splitmix64(keys[:, 0] + passes.astype(np.uint64) * _GOLDEN_GAMMA)
    increments = keys[:, 1:] | np.uint64(1)  # odd, so the m numbers are distinct and the sort has no ties
    positions = np.arange(1, m + 1, dtype=np.uint64)
    numbers = _splitmix64(starts[:, None] + positions * increments)
    return np.argsort(numbers, axis=1)


def draw_by_key(seed: int, purpose: str, keys: NDArray[np.int64]) -> NDArray[np.float64]:
    """A random number in [0, 1) for each of the non-negative `keys`, which does not depend on the other keys."""
    start = np.uint64(stream_key(seed, None, purpose)[0])
    bits = _splitmix64(start + keys.astype(np.uint64) * _GOLDEN_GAMMA)
    return (bits >> np.uint64(11)) / 2.0**53  # the 53 bits that float64 holds exactly, so never rounded up to 1


class SeedDraws:
    """Random numbers for several streams at once, without an operation of torch for each.

    They are a function of each stream's seed, which then counts up. So the stream is still all the state.

    Args:
        streams: Results of :func:`generator` on the CPU. What they draw themselves changes, too.
    """

    def __init__(self, streams: Sequence[torch.Generator]) -> None:
        seeds = [stream.initial_seed() or draw_seed(stream) for stream in streams]  # a new stream has the seed 0
        for stream, seed in zip(streams, seeds, strict=True):
            stream.manual_seed(seed + 1)
        self._starts = _splitmix64(np.array(seeds, dtype=np.uint64))[:, None]
        self._used = 0

    def __len__(self) -> int:
        return len(self._starts)

    def draw(self, count: int) -> NDArray[np.float64]:
        """The next numbers in [0, 1) of each stream, (streams, count)."""
        positions = np.arange(self._used, self._used + count, dtype=np.uint64)
        self._used += count
        return (_splitmix64(self._starts + positions * _GOLDEN_GAMMA) >> np.uint64(11)) / 2.0**53


def _splitmix64(z: Integers) -> Integers:
    """The output function of SplitMix64."""
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return z ^ (z >> np.uint64(31))


class global_stream:  # noqa: N801  used as a function, and entered for every gradient: a generator would be slower
    """Lets code that draws from torch's global generator (initialization, dropout) draw from `stream` instead.

    The stream advances by what was drawn; the global generator is restored on exit.

    A stream on a GPU also covers draws on the CPU, as in `torch.randn(shape).to(device)`. These draws are derived from
    the stream's state, and advance the stream by one number.
    """

    def __init__(self, stream: torch.Generator) -> None:
        self._stream = stream
        self._on_cpu = stream.device.type == "cpu"
        if self._on_cpu:
            self._global = torch.default_generator
        else:
            self._global = torch.cuda.default_generators[stream.device.index]

    def __enter__(self) -> None:
        # The global generator cannot be replaced, so it borrows the state of the stream.
        state = self._stream.get_state()
        self._outside_state = self._global.get_state()
        self._global.set_state(state)
        if not self._on_cpu:
            self._outside_cpu_state = torch.get_rng_state()
            self._first_cpu_state = _derive_cpu_state(state.numpy().tobytes())
            torch.set_rng_state(self._first_cpu_state)

    def __exit__(self, *_: object) -> None:
        has_drawn_on_cpu = False
        if not self._on_cpu:
            has_drawn_on_cpu = not torch.equal(torch.get_rng_state(), self._first_cpu_state)
            torch.set_rng_state(self._outside_cpu_state)
        self._stream.set_state(self._global.get_state())
        self._global.set_state(self._outside_state)
        if has_drawn_on_cpu:
            # Otherwise the stream might keep its state, and the next block would get the same numbers on the CPU.
            torch.rand((), generator=self._stream, device=self._stream.device)


@lru_cache(maxsize=256)  # the stream of a model that draws nothing keeps its state
def _derive_cpu_state(gpu_state: bytes) -> torch.Tensor:
    """Derives the state of a CPU generator from the state of a GPU stream."""
    words = np.frombuffer(hashlib.shake_128(gpu_state).digest(4 * _MT_WORDS), "<u4").copy()
    return torch.Generator().set_state(_words_to_state(words)).get_state()


class seed_non_torch_rngs:  # noqa: N801  as global_stream
    """Seeds the global generators of numpy.random and random, and restores them on exit.

    This takes ten times as long as :class:`global_stream`.
    """

    def __init__(self, seed: int) -> None:
        self._seed = seed

    def __enter__(self) -> seed_non_torch_rngs:
        self._outside_numpy = get_bit_generator()
        self._outside_python = random.getstate()
        set_bit_generator(np.random.MT19937(_QuickSeed(self._seed)))
        random.seed(self._seed)
        return self

    def __exit__(self, *_: object) -> None:
        set_bit_generator(self._outside_numpy)
        random.setstate(self._outside_python)

    def drawn(self) -> bool:
        """Within the block: whether anything has been drawn from the two generators."""
        current = get_bit_generator().state["state"]
        fresh = np.random.MT19937(self._seed).state["state"]
        if current["pos"] != fresh["pos"] or not np.array_equal(current["key"], fresh["key"]):
            return True
        return random.getstate() != random.Random(self._seed).getstate()


class NonTorchRngs:
    """Borrows the global generators of numpy.random and random, for code that runs in every step.

    It gives the same numbers as :class:`seed_non_torch_rngs`, in a fraction of the time. Blocks can be nested. Only the
    outermost one saves and restores the generators, so a block around all nodes pays for that once.
    """

    def __init__(self) -> None:
        self._depth = 0
        self._numpy = np.random.MT19937(0)
        # numpy seeds and copies the state word by word in Python. This is a view of the words and of the position.
        memory = (ctypes.c_uint32 * (_MT_WORDS + 1)).from_address(self._numpy.ctypes.state_address)
        self._state = np.frombuffer(memoryview(memory), np.uint32)

    def __reduce__(self) -> tuple[type[NonTorchRngs], tuple[()]]:
        return NonTorchRngs, ()  # a copy of the view would not belong to the copy of the generator

    def __enter__(self) -> NonTorchRngs:
        if self._depth == 0:
            self._outside_numpy = get_bit_generator()
            self._outside_python = random.getstate()
            self._first_state = self._state.tobytes()
            set_bit_generator(self._numpy)
        self._depth += 1
        return self

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if self._depth == 0:
            set_bit_generator(self._outside_numpy)
            random.setstate(self._outside_python)

    def seed(self, seed: int) -> None:
        """Within a block: seeds both generators."""
        self._state[:] = _derive_numpy_state(seed)
        set_bit_generator(self._numpy)  # drops the Gaussian sample that numpy has cached from its last pair
        random.seed(seed)

    def has_changed(self) -> bool:
        """Within a block: whether a generator has been seeded or drawn from."""
        return self._state.tobytes() != self._first_state or random.getstate() != self._outside_python


@lru_cache(maxsize=1024)  # the batches of an evaluation have the same seeds for every model
def _derive_numpy_state(seed: int) -> NDArray[np.uint32]:
    """The words and the position of `np.random.MT19937(seed)`."""
    state = np.empty(_MT_WORDS + 1, np.uint32)
    state[:_MT_WORDS] = _generate_words(np.random.SeedSequence(seed))
    state[0] = 1 << 31  # as numpy's MT19937 does
    state[_MT_WORDS] = _MT_WORDS - 1
    return state


def draw_seed(stream: torch.Generator) -> int:
    """The next number of a stream, as a seed for other generators."""
    return int(torch.randint(2**63 - 1, (), generator=stream, device=stream.device))


@contextmanager
def redirect_all_rngs(stream: torch.Generator) -> Iterator[None]:
    """Like :class:`global_stream`, but also for numpy.random and random, which are seeded from the stream."""
    # With a new seed for each block, the stream is all the state that a checkpoint needs.
    with seed_non_torch_rngs(draw_seed(stream)), global_stream(stream):
        yield


@contextmanager
def seeded(seed: int, node: int | None, purpose: str) -> Iterator[None]:
    """Lets code that draws from any global generator, of torch, numpy.random or random, draw from one fresh stream.

    >>> with seeded(0, None, "data"):
    ...     a = np.random.rand(), random.random(), float(torch.rand(()))
    >>> with seeded(0, None, "data"):
    ...     a == (np.random.rand(), random.random(), float(torch.rand(())))
    True
    """
    entropy = _derive_other_seed(seed, node, purpose)
    outside = _seeded_node.set(node)
    try:
        with seed_non_torch_rngs(entropy), _seed_gpus(entropy), global_stream(generator(seed, node, purpose)):
            yield
    finally:
        _seeded_node.reset(outside)


def _derive_other_seed(seed: int, node: int | None, purpose: str) -> int:
    """The seed that :func:`seeded` gives to all generators except torch's CPU generator."""
    return stream_key(seed, node, f"{purpose}, elsewhere")[0]


@contextmanager
def _seed_gpus(seed: int) -> Iterator[None]:
    """Seeds the global generators of the GPUs, if CUDA is in use, and restores them on exit."""
    generators: tuple[torch.Generator, ...] = ()
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        generators = torch.cuda.default_generators
    states = [gpu_generator.get_state() for gpu_generator in generators]
    for gpu_generator in generators:
        gpu_generator.manual_seed(seed)
    try:
        yield
    finally:
        for gpu_generator, state in zip(generators, states, strict=True):
            gpu_generator.set_state(state)


def save_generators() -> Callable[[], None]:
    """Saves the global generators of torch, numpy.random and random. Returns a function that restores them."""
    states = torch.get_rng_state(), np.random.get_state(legacy=False), random.getstate()

    def restore() -> None:
        torch.set_rng_state(states[0])
        np.random.set_state(states[1])
        random.setstate(states[2])

    return restore


def list_global_generators(device: torch.device) -> list[torch.Generator]:
    """The global generators of torch that code on a device draws from."""
    if device.type == "cuda":
        return [torch.default_generator, torch.cuda.default_generators[device.index]]
    return [torch.default_generator]


def get_seeded_node() -> int | None:
    """The node of the innermost :func:`seeded`, such as the one whose model is being built; None outside of it."""
    return _seeded_node.get()


def has_drawn(seed: int, node: int | None, purpose: str) -> bool:
    """Within :func:`seeded` with the same arguments: whether anything has been drawn."""
    if seed_non_torch_rngs(_derive_other_seed(seed, node, purpose)).drawn():
        return True
    return not torch.equal(torch.get_rng_state(), generator(seed, node, purpose).get_state())
