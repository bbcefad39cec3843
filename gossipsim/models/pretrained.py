"""Pretrained models of transformers and timm by name, with a head for the task and LoRA adapters of peft."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import json
import warnings
from collections.abc import Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Literal, NamedTuple
from weakref import WeakKeyDictionary

from torch import nn

from gossipsim.models.lora import freeze_random_factors
from gossipsim.models.pretrained_files import (
    MAX_LOADED_MODELS,
    ModelFiles,
    explain_load_errors,
    find_source,
    import_optional,
)
from gossipsim.models.transformers_models import (
    LabelsPer,
    ModelRequest,
    build_transformers_model,
    choose_head,
    list_adaptable_layers,
)
from gossipsim.spec.signature import checked
from gossipsim.spec.trust import get_allowed_prefixes
from gossipsim.utils.sharing import copy_sharing
from gossipsim.utils.spelling import spell_entry, spell_option
from gossipsim.utils.streams import seeded
from gossipsim.utils.text import did_you_mean
from gossipsim.utils.torch_private import get_forward_hooks, get_storage_address, get_version, is_batch_norm

HeadName = Literal["classification", "token_classification", "causal_lm", "masked_lm", "seq2seq_lm", "none"]

_ORIGIN_ATTRIBUTE = "_pretrained_origin"

_awaiting_task: WeakKeyDictionary[nn.Module, tuple[dict[str, Any], object]] = WeakKeyDictionary()
"""The models that were built without `num_classes`, with their arguments and their state at that time."""


class Origin(NamedTuple):
    """Where a model comes from, for the summary of a run. `revision` is its commit; None for a folder."""

    name: str
    revision: str | None
    head: str | None


@checked
class Pretrained(nn.Module):
    """A pretrained model of transformers or timm, from the Hugging Face Hub or a folder.

    The result is the library's own model, or a model of peft with `lora`, in training mode. A process loads the weights
    once, and all its models share them until they change. Needs the package transformers or timm.

    `gossipsim.train` builds a model without `num_classes` again for its task and each seed, unless you have changed it.

    Args:
        name: Name on the Hub, such as "distilbert/distilgpt2" or "timm/resnet18.a1_in1k", or the path of a folder.
        num_classes: Outputs of a classification head. The published head is kept if it has that many.
        head: The output layer. null: "classification" if the task has a label per sample, otherwise the published one.
        lora: Arguments of `peft.LoraConfig`, such as {"r": 8}. Only the adapters and a classification head are trained.
        freeze_a: Keep the random factor A of all adapters fixed (FFA-LoRA), so that averaging them is exact.
        freeze_base: Train only the head.
        revision: Branch, tag or commit on the Hub. Results record the commit.
        config: Changed entries of the configuration of a model of transformers, such as {"hidden_dropout_prob": 0}.
        trust_remote_code: Run Python code that comes with the model.
        input_shape: Shape of an input. Models of timm adapt to its number of channels.
        labels_per: What the task has labels for.

    Raises:
        ValueError: for a missing package, an unknown name, a failed download, or arguments that do not fit the model.
    """

    @checked
    def __new__(
        cls,
        name: str,
        num_classes: int | None = None,
        *,
        head: HeadName | None = None,
        lora: dict[str, Any] | None = None,
        freeze_a: bool = False,
        freeze_base: bool = False,
        revision: str | None = None,
        config: dict[str, Any] | None = None,
        trust_remote_code: bool = False,
        input_shape: Sequence[int] | None = None,
        labels_per: LabelsPer = "sample",
    ) -> Any:
        arguments = {key: value for key, value in locals().items() if key != "cls"}
        _check_options(lora, freeze_a=freeze_a, freeze_base=freeze_base, trust_remote_code=trust_remote_code)
        source = find_source(str(name), revision)
        if _is_timm_model(source):
            model, head, head_modules = _build_timm_model(source, head, num_classes, config, input_shape)
            lora_defaults: dict[str, Any] = {"target_modules": list_adaptable_layers(model, head_modules)}
        else:
            request = ModelRequest(source, json.dumps(config or {}, sort_keys=True), trust_remote_code)
            head = head or choose_head(request, num_classes, labels_per)
            model, head_modules, task_type = build_transformers_model(request, head, num_classes)
            lora_defaults = {"task_type": task_type}
        vars(model)[_ORIGIN_ATTRIBUTE] = Origin(source.name, source.revision, head)
        if lora is not None:
            model = _add_adapters(model, lora_defaults | lora, head_modules, source.revision)
            if freeze_a:
                freeze_random_factors(model)
        elif freeze_base:
            _freeze_base(model, head_modules, num_classes)
        _start_training(model)
        if num_classes is None:
            _awaiting_task[model] = copy.deepcopy(arguments | {"name": str(name)}), _read_state(model)
        return model


def _check_options(lora: object, *, freeze_a: bool, freeze_base: bool, trust_remote_code: bool) -> None:
    if freeze_a and lora is None:
        raise ValueError(f"freeze_a has no effect without adapters; add {spell_entry('lora', {'r': 8})}")
    if freeze_base and lora is not None:
        raise ValueError("freeze_base has no effect with lora, which freezes the base; remove it")
    if trust_remote_code and get_allowed_prefixes():
        raise ValueError(
            f"trust_remote_code runs code outside of what {spell_option('allow')} names; remove one of them"
        )


def defer_to_task(model: object) -> Any:
    """Turns `Pretrained(name)` back into a function, so that the task can give it its number of classes.

    A model that the user has changed since, and any other value, stays as it is.
    """
    if not isinstance(model, nn.Module) or model not in _awaiting_task:
        return model
    arguments, state = _awaiting_task[model]
    if state != _read_state(model):
        return model
    parameters = inspect.signature(Pretrained).parameters
    return partial(Pretrained, **{key: value for key, value in arguments.items() if value != parameters[key].default})


def _read_state(model: nn.Module) -> object:
    """A value that differs after the user has written a weight, frozen one, or changed a module or the configuration.

    Shared weights move to a new address when they are written.
    """
    tensors = [
        (get_storage_address(t), get_version(t), t.requires_grad) for t in (*model.parameters(), *model.buffers())
    ]
    modules = [(id(m), m.training, m.extra_repr(), sorted(vars(m)), len(get_forward_hooks(m))) for m in model.modules()]
    return tensors, modules, repr(getattr(model, "config", None))


def list_origins(model: nn.Module) -> list[Origin]:
    """The origins of the parts of a model that :class:`Pretrained` has built."""
    return [vars(module)[_ORIGIN_ATTRIBUTE] for module in model.modules() if _ORIGIN_ATTRIBUTE in vars(module)]


def _start_training(model: nn.Module) -> None:
    """Training mode, except for frozen BatchNorm layers: their statistics belong to the base."""
    for module in model.train().modules():
        if is_batch_norm(module) and any(not p.requires_grad for p in module.parameters()):
            module.eval()


def _freeze_base(model: nn.Module, head_modules: Sequence[str], num_classes: int | None) -> None:
    if num_classes is not None and not head_modules:
        raise ValueError('freeze_base leaves nothing to train without a classification head; use "lora" instead')
    model.requires_grad_(False)
    for path in head_modules:
        model.get_submodule(path).requires_grad_(True)


def _add_adapters(
    model: nn.Module, options: Mapping[str, Any], head_modules: Sequence[str], revision: str | None
) -> Any:
    peft = import_optional("peft")
    known = [field.name for field in dataclasses.fields(peft.LoraConfig)]
    if unknown := [key for key in options if key not in known]:
        raise ValueError(f"lora has no option {unknown[0]!r}{did_you_mean(unknown[0], known)}; see peft.LoraConfig")
    saved = list(dict.fromkeys([*head_modules, *(options.get("modules_to_save") or ())]))
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "fan_in_fan_out is set")  # peft corrects its own default for GPT-2
        config = peft.LoraConfig(**{**options, "modules_to_save": saved or None})
        return peft.get_peft_model(model, config, revision=revision)


def _is_timm_model(source: ModelFiles) -> bool:
    try:
        config = json.loads(source.config_file.read_bytes())
    except ValueError as error:
        raise ValueError(f"name {source.name!r}: {source.config_file} is damaged ({error})") from error
    return "architecture" in config and "model_type" not in config


@lru_cache(MAX_LOADED_MODELS)
def _load_timm_model(source: ModelFiles, channels: int | None) -> Any:
    """A model of timm with its published classifier. timm adapts the first layer to the number of input channels."""
    path = f"local-dir:{source.name}" if source.revision is None else f"hf-hub:{source.name}@{source.revision}"
    with seeded(0, None, "pretrained"):
        timm = import_optional("timm")
        with explain_load_errors(source):
            return timm.create_model(path, pretrained=True, **({} if channels is None else {"in_chans": channels}))


def _build_timm_model(
    source: ModelFiles, head: HeadName | None, classes: int | None, config: object, input_shape: Sequence[int] | None
) -> tuple[nn.Module, HeadName, list[str]]:
    """The model, its head, and the modules of that head."""
    if head not in (None, "classification", "none"):
        raise ValueError(f"head {head!r} does not exist for models of timm; they have classification, none")
    if config:
        raise ValueError("config has no effect on models of timm; remove it")
    loaded = _load_timm_model(source, input_shape[0] if input_shape and len(input_shape) == 3 else None)
    model: Any = copy_sharing(loaded, loaded.parameters())
    if head == "none":
        model.reset_classifier(0)
        return model, head, []
    if classes not in (None, model.num_classes):
        model.reset_classifier(classes)
    layers = model.pretrained_cfg["classifier"]
    return model, "classification", [layers] if isinstance(layers, str) else list(layers)
