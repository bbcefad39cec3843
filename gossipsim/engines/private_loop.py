"""The engine "loop" with the gradients of DP-SGD.

    g = (sum_{s in S} min(1, C/||g_s||) g_s + N(0, sigma^2 C^2 I)) / B

S has each of the node's n samples independently with probability B/n (Poisson sampling), as the accountant assumes.
It can be empty. Every gradient draws a new S and is counted, even if a strategy asks for two in one step.
S and the noise come from a secret stream of the node, which its process creates, unless the run is `seeded`.

Model and loss get one sample at a time, and so do `training_step`, `collate` and the user's augmentations. A sample
whose gradient is not finite adds nothing. A node that has used up its budget reads no samples, and its g is zero.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from gossipsim.engines.base import EngineContext
from gossipsim.engines.clipping import (
    ClippedSum,
    Shortcut,
    clip_by_layers,
    clip_rows,
    clip_vectorized,
    matches_plain_loop,
)
from gossipsim.engines.loop import LoopEngine
from gossipsim.engines.node import SECRET, read_attributes
from gossipsim.engines.privacy import Privacy
from gossipsim.engines.pytorch_checks import build_trial_batch, choose_trial_loss
from gossipsim.engines.tracing.models import ModelTraces
from gossipsim.spec.introspection.structure import list_backward_hooks
from gossipsim.utils.trees import Tree

MAX_CHUNK_ENTRIES = 1 << 22
"""Maximum number of entries of per-sample gradients that are computed at a time."""


class ModelState:
    """A copy of what a node sends or stores as its model: parameters, buffers and numeric attributes.

    Args:
        with_frozen: Include the frozen parameters, which may be most of the model.
    """

    def __init__(self, model: nn.Module, *, with_frozen: bool = False) -> None:
        parameters = {name: p for name, p in model.named_parameters() if with_frozen or p.requires_grad}
        self._tensors = {
            name: value.detach().clone() for name, value in (parameters | dict(model.named_buffers())).items()
        }
        self._attributes = {name: repr(value) for name, value in read_attributes(model).items()}

    def list_changes(self, model: nn.Module, *, with_attributes: bool) -> list[str]:
        """The entries that have other values in the model. New tensors, and resized ones, count as caches."""
        tensors = dict(model.named_parameters()) | dict(model.named_buffers())
        kept = {
            name: old for name, old in self._tensors.items() if name in tensors and tensors[name].shape == old.shape
        }
        names = [name for name, old in kept.items() if not _are_equal(old, tensors[name].detach())]
        attributes = read_attributes(model) if with_attributes else {}
        return names + [name for name, value in attributes.items() if self._attributes.get(name) != repr(value)]

    def list_differences(self, other: ModelState) -> list[str]:
        """The entries in which two states differ, or that only one has."""
        ours, theirs = self._tensors, other._tensors
        equal = {name for name in ours.keys() & theirs.keys() if _are_equal(ours[name], theirs[name])}
        attributes = {name for name, _ in self._attributes.items() ^ other._attributes.items()}
        return sorted((ours.keys() | theirs.keys()) - equal | attributes)


def _are_equal(a: Tensor, b: Tensor) -> bool:
    """Whether tensors have the same values. NaN equals NaN, since a model that has diverged is not an error here."""
    a, b = a.to_dense(), b.to_dense()
    return a.shape == b.shape and (torch.equal(a, b) or bool(((a == b) | (a.isnan() & b.isnan())).all()))


def format_state_error(names: Sequence[str]) -> str:
    """The error for a model whose forward pass changes these entries of its state."""
    return (
        f"epsilon would be invalid, because the forward pass changes {', '.join(names[:3])} without clipping and "
        "noise; leave the model's state to the optimizer, or train without privacy"
    )


_SIGNATURES = {loss: inspect.signature(loss) for loss in (functional.cross_entropy, functional.nll_loss)}


class KeepClassWeights(TorchFunctionMode):
    """A context in which `cross_entropy` and `nll_loss` of class indices suit single samples, whoever calls them.

        PyTorch    sum_t w(y_t) l_t / sum_t w(y_t)        over the labels y_t that are not ignored
        here       sum_t w(y_t) l_t / max(1, their number)

    PyTorch's mean cancels the weight of a single label, and is 0/0 without any. Without weights, they agree otherwise.
    """

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        if func is not functional.cross_entropy and func is not functional.nll_loss:
            return func(*args, **(kwargs or {}))
        call = _SIGNATURES[func].bind(*args, **(kwargs or {}))
        call.apply_defaults()
        options = call.arguments
        target: Tensor = options["target"]
        if target.is_floating_point() or not _takes_mean(options):
            return func(**options)
        total = func(**options | {"reduction": "sum", "size_average": None, "reduce": None})
        return total / (target != options["ignore_index"]).sum().clamp(min=1)


def _takes_mean(options: Mapping[str, Any]) -> bool:
    """Whether the arguments of a loss ask for the mean. The deprecated ones take precedence."""
    deprecated = options["size_average"], options["reduce"]
    return options["reduction"] == "mean" if deprecated == (None, None) else False not in deprecated


class PrivateLoopEngine(LoopEngine):
    """Clips the gradient of each sample and adds noise to their sum.

    Args:
        may_trace: Whether ghost clipping may be traced, as far as that is known before a pass.
    """

    def __init__(self, context: EngineContext, privacy: Privacy, *, may_trace: bool) -> None:
        super().__init__(context)
        self._traces = None
        if may_trace and self._nodes and not context.config.has_other_effects:  # batch sizes vary, so few would gain
            self._traces = ModelTraces(context, self._nodes, self._record_ghost_pass, may_update_buffers=False)
        self._privacy, self._needs_rows, self._last_samples = privacy, True, 0
        self._spent = torch.zeros(len(context.ids), 2, dtype=torch.float64)
        for k, size in enumerate(context.batches.sizes.tolist()):
            self._spent[k, 0] = size / len(context.batches.shard(k))
        self._max_rate = max(self._spent[:, 0].tolist(), default=0.0)
        self._has_seen_samples = [False] * len(context.ids)
        self._allows_ghost_clipping = [True] * len(context.ids)  # by node and in checkpoints, since a try draws numbers
        self._matches: dict[Shortcut, bool] = {}  # whether each has matched the plain loop
        self._purpose = "privacy" if privacy.seeded else SECRET

    def close(self) -> None:
        self._traces = None  # they refer to this engine, and that cycle would keep its models in memory

    def privacy_spent(self) -> Tensor:
        return self._spent

    def node_states(self) -> list[Tree]:
        states = zip(super().node_states(), self._spent[:, 1].tolist(), self._allows_ghost_clipping, strict=True)
        return [tree | {"private": count, "ghost_clipping": is_allowed} for tree, count, is_allowed in states]

    def load_state_dict(self, trees: Sequence[Tree]) -> None:
        super().load_state_dict(trees)
        self._spent[:, 1] = self._spent.new_tensor([tree["private"] for tree in trees])
        self._allows_ghost_clipping = [tree.get("ghost_clipping", True) for tree in trees]

    def _count_samples(self, k: int) -> int:
        return self._last_samples

    def _call_as_node(self, k: int, function: Callable[..., Any], *arguments: Any) -> Any:
        with KeepClassWeights():
            return super()._call_as_node(k, function, *arguments)

    def _record_loss(self, k: int, loss: float | Tensor) -> None:
        """Notes a loss. That of a single sample does not make its node non-finite."""
        self._nodes[k].loss = float(loss)

    def _write_gradient(self, k: int, out: Tensor) -> None:
        rate, count = self._spent[k].tolist()
        if not any(self._privacy.allows([(r, count + 1)]) for r in (self._max_rate, rate)):  # each rate takes time
            out.zero_()
            self._last_samples = 0
            return
        self._write_noisy_gradient(k, out)
        self._has_seen_samples[k] |= self._last_samples > 0

    def _write_noisy_gradient(self, k: int, out: Tensor) -> None:
        context, node, max_norm = self._context, self._nodes[k], self._privacy.max_grad_norm
        shard, stream = context.batches.shard(k), context.streams.of(self._purpose, k)
        samples = shard[torch.rand(len(shard), generator=stream, dtype=torch.float64) < self._spent[k, 0]]
        noise = torch.randn(len(out), generator=stream, dtype=out.dtype).to(out.device)
        total, loss = noise * (self._privacy.noise_multiplier * max_norm), 0.0
        for clipped, losses in self._sum_clipped(k, samples) if len(samples) else ():
            total += clipped
            loss += float(losses)
        out.copy_(total / int(context.batches.sizes[k]))
        self._spent[k, 1] += 1
        self._last_samples = len(samples)
        node.batch, node.unused = None, []  # which parameters step must not depend on the samples
        if len(samples):
            super()._record_loss(k, loss / len(samples))

    def _sum_clipped(self, k: int, samples: Tensor) -> Iterator[ClippedSum]:
        """The sums for parts of the samples."""
        may_vectorize = self._may_vectorize(k)
        if may_vectorize and self._allows_ghost_clipping[k]:
            if self._has_matched(clip_by_layers) and (result := self._clip_by_layers(k, samples)):
                yield result
                return
            self._allows_ghost_clipping[k] = False
        for chunk in torch.split(samples, max(1, MAX_CHUNK_ENTRIES // self._context.layout.d)):
            if may_vectorize and (result := self._clip_vectorized(k, chunk)):
                yield result
            else:
                with self._forbid_changes(k):
                    yield from self._clip_sequentially(k, chunk)

    @contextmanager
    def _forbid_changes(self, k: int) -> Iterator[None]:
        """A context for passes through the user's model. Raises ValueError if they change what the node sends."""
        model = self._nodes[k].model
        state = ModelState(model) if self._context.config.user_code else None
        yield
        # The first pass may fill caches.
        if state is not None and (names := state.list_changes(model, with_attributes=self._has_seen_samples[k])):
            raise ValueError(format_state_error(names))

    def _may_vectorize(self, k: int) -> bool:
        context = self._context
        if context.regularizer is not None or context.noise is not None or context.augment.custom or self._tasks:
            return False
        if context.config.has_loaders:  # stored runs have the last bits of one sample after the other
            return False
        # The shortcuts bypass these hooks. A comparison misses those that are added later, or that act later.
        return not any(map(list_backward_hooks, self._nodes[k].model.modules()))

    def _has_matched(self, shortcut: Shortcut) -> bool:
        """Whether a shortcut equals the plain loop for the model of node 0, on the first training samples.

        So all processes get the same answer.
        """
        if shortcut not in self._matches:
            context = self._context
            model = context.config.initial_model(0, context.X.device)
            loss_fn = choose_trial_loss(context.config, context.task)
            batch = build_trial_batch(context.config, context.task, context.train)
            with KeepClassWeights():
                self._matches[shortcut] = matches_plain_loop(shortcut, model, loss_fn, *batch)
        return self._matches[shortcut]

    def _clip_by_layers(self, k: int, samples: Tensor) -> ClippedSum | None:
        """The result of ghost clipping, from a trace if possible; None if it fails."""
        # Samples of weight 0 fill the batch, so that a few traces cover the sizes that Poisson sampling gives.
        unit = 8 * math.ceil(math.sqrt(self._context.batches.sizes[k]) / 4)
        places = torch.arange(math.ceil(len(samples) / unit) * unit)
        inputs, targets = self._context.load_batch(samples[places % len(samples)], k)
        batch = inputs, targets, (places < len(samples)).to(self._context.X)
        compare = None
        if self._traces is not None:
            self._traces.expect_changes(passes=1)
            if (results := self._traces.replay(k, batch)) is not None:
                return ClippedSum(*cast(list[Tensor], results))
            compare = self._traces.begin_comparison(k, batch)
        result = self._try_as_node(k, self._run_ghost_pass, *batch)
        if result is not None and compare is not None:
            compare(result)
        return result

    def _run_ghost_pass(self, model: nn.Module, *batch: Tensor) -> ClippedSum:
        return clip_by_layers(model, self._context.loss_fn, self._privacy.max_grad_norm, *batch)

    def _record_ghost_pass(self, model: nn.Module, *batch: Tensor) -> ClippedSum:
        with KeepClassWeights(), self._context.config.casting(self._context.X.device):
            return self._run_ghost_pass(model, *batch)

    def _clip_vectorized(self, k: int, samples: Tensor) -> ClippedSum | None:
        if not self._has_matched(clip_vectorized):
            return None
        arguments = self._context.loss_fn, self._privacy.max_grad_norm, *self._context.load_batch(samples, k)
        return self._try_as_node(k, clip_vectorized, *arguments)

    def _try_as_node(self, k: int, function: Callable[..., ClippedSum], *arguments: Any) -> ClippedSum | None:
        """`function(model, *arguments)`; None if it fails. The loop over the samples raises the error of a bug."""
        with self._forbid_changes(k), suppress(RuntimeError, ValueError, TypeError):
            return cast(ClippedSum, self._call_as_node(k, function, self._nodes[k].model, *arguments))
        return None

    def _clip_sequentially(self, k: int, index: Tensor) -> Iterator[ClippedSum]:
        node = self._nodes[k]
        for sample in torch.split(index, 1):
            node.batch = self._context.load_batch(sample, k)
            gradient = torch.empty_like(self._context.X[k])
            super()._write_gradient(k, gradient)
            assert node.loss is not None
            loss = node.loss if math.isfinite(node.loss) else 0.0
            yield ClippedSum(
                clip_rows(gradient[None], self._privacy.max_grad_norm), torch.tensor(loss, dtype=torch.float64)
            )
