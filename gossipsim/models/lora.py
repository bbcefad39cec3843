"""Low-rank adapters for fine-tuning: :class:`LoRA`, and functions that work on its adapters and on those of peft."""

from __future__ import annotations

import copy
import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from gossipsim.spec.given import is_instance
from gossipsim.spec.ranges import Positive, PositiveInt
from gossipsim.spec.signature import checked
from gossipsim.utils.named_warnings import WarningText, issue_warning
from gossipsim.utils.sharing import is_peft_model

ADAPTS_TIED_LAYERS = ContextVar("adapts_tied_layers", default=False)
"""Whether the default layers include tied ones, to rebuild the model of a run of revision 0."""

_PEFT_WRAPPERS = re.compile(r"^base_model\.model\.|(?<=\.)(base_layer|original_module|modules_to_save\.[^.]+)\.")
"""What peft adds to the names of the original model."""


@checked
class LoRA(nn.Module):
    """A model whose weight matrices are frozen, with a trainable low-rank adapter for each of them.

    An adapted layer uses W + (alpha / rank) B A in place of its weight matrix W. B starts at zero, so the model starts
    with its original outputs. Only the adapters are trained and exchanged. The nodes of a process share the rest.

    Source: Hu et al., LoRA: Low-Rank Adaptation of Large Language Models, ICLR 2022.

    Args:
        model: the model to fine-tune, which is changed in place.
        rank: rank of each adapter.
        alpha: scale of the adapters, relative to `rank`.
        layers: names of the layers to adapt, such as "q_proj" or "encoder.0.linear1"; default: all linear layers,
            except those that share their weight with another layer, such as a tied output layer.
        trained: names of modules that are trained completely, such as a new output layer.
        freeze_a: keep the random factor on the input side fixed (FFA-LoRA), so that averaging adapters is exact.

    Raises:
        ValueError: for a rank below 1, a name that no layer has, or a model without linear layers.

    >>> model = LoRA(nn.Linear(100, 10), rank=2)
    >>> sum(p.numel() for p in model.parameters() if p.requires_grad)
    220
    """

    wraps_model = True
    """`model` receives the sizes of the task, and the arguments of `forward`."""

    has_frozen_base = True
    """The nodes of a process get copies of one such model, which share its frozen weights."""

    skips_tied_layers = False
    """Whether the default layers have left out a tied one."""

    def __init__(
        self,
        model: nn.Module,
        rank: PositiveInt = 8,
        alpha: Positive = 16.0,
        layers: Sequence[str] = (),
        trained: Sequence[str] = (),
        freeze_a: bool = False,
    ) -> None:
        super().__init__()
        self.model = model.requires_grad_(False)
        for module in _find_modules(model, trained):
            module.requires_grad_(True)
        skipped = [] if layers or ADAPTS_TIED_LAYERS.get() else list(filter(_is_linear, _find_tied_layers(model)))
        if any(not layer.get_parameter("weight").requires_grad for layer in skipped):
            self.skips_tied_layers = True
        adapted = _find_modules(model, layers) or [m for m in model.modules() if _is_linear(m) and m not in skipped]
        for layer in adapted:
            if getattr(getattr(layer, "weight", None), "ndim", 0) != 2:
                raise ValueError(f"layers: a {type(layer).__name__} has no weight matrix; name linear layers")
        adapted = [layer for layer in adapted if not layer.get_parameter("weight").requires_grad]
        if not adapted:
            raise ValueError(f"LoRA: {type(model).__name__} has no linear layers to adapt")
        self._replace_modules({layer: _Adapted(layer, rank, alpha / rank, freeze_a) for layer in adapted})

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """The output of the adapted model."""
        return self.model(*args, **kwargs)

    def merged(self) -> nn.Module:
        """A copy of the original model, with the adapters added to its weights. Adapted layers are no longer tied."""
        clone = copy.deepcopy(self)
        adapted = [module for module in clone.modules() if isinstance(module, _Adapted)]
        if set(_find_tied_layers(clone)) & {layer.base for layer in adapted}:
            issue_warning(
                WarningText(
                    "missing-weights", "an adapted layer had a tied weight; load the result into a model without ties"
                ),
                UserWarning,
                stacklevel=2,
            )
            if hasattr(config := getattr(clone.model, "config", None), "tie_word_embeddings"):
                vars(config)["tie_word_embeddings"] = False
        for layer in adapted:
            layer.base.weight = nn.Parameter(layer.weight.detach())
        clone._replace_modules({layer: layer.base for layer in adapted})
        return clone.model.requires_grad_(True)

    def list_factors(self) -> list[tuple[nn.Parameter, nn.Parameter, float]]:
        """A, B and the scale of each adapter."""
        return [(module.A, module.B, module.scale) for module in self.modules() if isinstance(module, _Adapted)]

    def base_names(self) -> dict[str, str]:
        """Maps names in `state_dict()` to those in the original model. Adapters have none."""
        names = {name: name for name in self.state_dict()}
        for path, module in self.named_modules(remove_duplicate=False):
            if isinstance(module, _Adapted):
                del names[f"{path}.A"], names[f"{path}.B"]
                names |= {f"{path}.base.{name}": f"{path}.{name}" for name in module.base.state_dict()}
        return {name: original.removeprefix("model.") for name, original in names.items()}

    def _replace_modules(self, replacements: dict[nn.Module, nn.Module]) -> None:
        for path, module in list(self.named_modules(remove_duplicate=False)):
            if module in replacements:
                self.set_submodule(path, replacements[module])


class _Adapted(nn.Module):
    """A layer with the weight W + scale B A. Linear layers never form that matrix, which is as large as W."""

    def __init__(self, base: nn.Module, rank: int, scale: float, freeze_a: bool = False) -> None:
        super().__init__()
        weight = base.get_parameter("weight")
        self.base, self.scale = base, scale
        self.A = nn.Parameter(weight.new_empty(rank, weight.shape[1]))
        self.B = nn.Parameter(weight.new_zeros(weight.shape[0], rank))
        if freeze_a and type(base).__name__ == "Conv1D":  # its weight is transposed, so B is on the input side
            nn.init.zeros_(self.A)
            nn.init.kaiming_uniform_(self.B.requires_grad_(False).T, a=math.sqrt(5))
        else:
            nn.init.kaiming_uniform_(self.A.requires_grad_(not freeze_a), a=math.sqrt(5))  # as in nn.Linear

    @property
    def weight(self) -> Tensor:
        """The adapted weight, for modules that read it without calling the layer, such as nn.MultiheadAttention."""
        weight = self.base.get_parameter("weight")
        return torch.addmm(weight.to(self.A.dtype), self.B, self.A, alpha=self.scale).to(weight.dtype)

    def forward(self, inputs: Tensor, *args: Any, **kwargs: Any) -> Any:
        if type(self.base).forward is nn.Linear.forward:
            return self.base(inputs) + functional.linear(self.scale * functional.linear(inputs, self.A), self.B)
        if type(self.base).__name__ == "Conv1D":  # its weight is transposed
            return self.base(inputs) + self.scale * (inputs @ self.B) @ self.A
        return torch.func.functional_call(self.base, {"weight": self.weight}, (inputs, *args), kwargs)

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            if name.startswith("_") or name == "base":
                raise
            return getattr(self.base, name)


def skips_tied_layers(model: nn.Module) -> bool:
    """Whether a model has a LoRA whose default layers have left out a tied one."""
    return any(isinstance(module, LoRA) and module.skips_tied_layers for module in model.modules())


def _is_linear(module: nn.Module) -> bool:
    """Conv1D is the linear layer of GPT-2 in transformers."""
    return isinstance(module, nn.Linear) or type(module).__name__ == "Conv1D"


def _find_tied_layers(model: nn.Module) -> list[nn.Module]:
    """The modules whose weight also belongs to another one."""
    owners = Counter(id(p) for module in model.modules() for p in module.parameters(recurse=False))
    return [module for module in model.modules() if any(owners[id(p)] > 1 for p in module.parameters(recurse=False))]


def _find_modules(model: nn.Module, names: Sequence[str]) -> list[nn.Module]:
    """The modules whose dotted names end with one of `names`."""
    modules = []
    for name in names:
        matches = [module for path, module in model.named_modules() if f".{path}".endswith(f".{name}")]
        if not matches:
            raise ValueError(f"LoRA: {type(model).__name__} has no module {name!r}")
        modules += matches
    return modules


class Factors(NamedTuple):
    """An adapter, which adds `scale` B A to a weight. Further dimensions of convolutions count as columns."""

    A: nn.Parameter
    B: nn.Parameter
    scale: float


def iter_factors(model: nn.Module) -> Iterator[Factors]:
    """The adapters of all layers."""
    for module in model.modules():
        if isinstance(module, LoRA):
            yield from map(Factors._make, module.list_factors())
        elif is_instance(module, "peft.tuners.lora", "LoraLayer"):
            layer: Any = module
            for name in layer.active_adapters:
                if name in layer.lora_embedding_A:
                    yield Factors(layer.lora_embedding_A[name], layer.lora_embedding_B[name], layer.scaling[name])
                elif name in layer.lora_A:
                    yield Factors(layer.lora_A[name].weight, layer.lora_B[name].weight, layer.scaling[name])


def freeze_random_factors(model: nn.Module) -> None:
    """Freezes A in all new adapters; B in those of embeddings, whose A starts at zero."""
    for A, B, _ in iter_factors(model):
        (A if A.any() else B).requires_grad_(False)


def find_base_names(model: nn.Module) -> dict[str, str]:
    """Maps names in `state_dict()` to those in the model without its adapters, which have none."""
    if isinstance(model, LoRA):
        return model.base_names()
    if not is_peft_model(model):
        return {name: name for name in model.state_dict()}
    names = (name for name in model.state_dict() if name.startswith("base_model.model.") and ".lora_" not in name)
    return {name: _PEFT_WRAPPERS.sub("", name) for name in names}
