"""What a model or a training step takes: its parameters, and for models of transformers their kind and vocabulary.

Nothing here imports transformers: a model of it can exist only if something else has.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, Literal

from torch import nn

from gossipsim.spec.given import is_instance
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.signatures import get_signature
from gossipsim.utils.torch_private import unwrap_compiled

Objective = Literal["causal", "masked", "sequence to sequence"]
"""What a language model predicts: the next token, masked tokens, or another text."""

MIN_EVAL_BATCH_SIZE = 8
"""Smallest default batch size in evaluations of pretrained models, which need less memory than training steps."""

MAX_VOCABULARY_PADDING = 1.02
"""Models round their vocabulary up for speed, such as T5 from 32,100 to 32,128 tokens."""


def unwrap_model(model: nn.Module) -> nn.Module:
    """The model inside of wrappers that pass all arguments on: `LoRA`, peft and `torch.compile`."""
    children = dict(model.named_children())
    if getattr(type(model), "wraps_model", False) and "model" in children:
        return unwrap_model(children["model"])
    if is_instance(model, "peft", "PeftModel"):
        return unwrap_model(model.get_base_model())  # type: ignore[operator]
    inner = unwrap_compiled(model)
    return model if inner is model else unwrap_model(inner)


def read_forward_signature(model: nn.Module) -> list[inspect.Parameter]:
    """The parameters of a model's `forward`; none if they are unknown."""
    try:
        return list(get_signature(unwrap_model(model).forward).parameters.values())
    except ValueError:  # TorchScript
        return []


def list_forward_parameters(model: nn.Module) -> list[str]:
    """The parameters of a model's `forward` that can be passed by name."""
    keyword_kinds = inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY
    return [parameter.name for parameter in read_forward_signature(model) if parameter.kind in keyword_kinds]


def takes_any_keyword(model: nn.Module) -> bool:
    """Whether a model's `forward` has `**kwargs`."""
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in read_forward_signature(model))


def takes_by_name(model: nn.Module, name: str | None) -> bool:
    """Whether the input must be passed under its name, not as the first argument."""
    kinds = [parameter.kind for parameter in read_forward_signature(model)]
    return name in list_forward_parameters(model) or kinds == [inspect.Parameter.VAR_KEYWORD]


def has_step_parameter(training_step: Callable[..., Any]) -> bool:
    """Whether a function has a parameter `step` after the model and the batch, and no default or partial fills it."""
    function = getattr(training_step, "forward", training_step)
    try:
        parameters = get_signature(function, follow_wrapped=False).parameters
        if "step" not in parameters and any(
            parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()
        ):
            parameters = get_signature(function).parameters  # a decorator passes it on
    except ValueError, TypeError:  # compiled code
        return False
    step = parameters.get("step")
    if step is None or step.default is not step.empty:
        return False
    if step.kind is step.POSITIONAL_OR_KEYWORD:
        return list(parameters).index("step") >= 2
    return step.kind is step.KEYWORD_ONLY


def find_transformer(model: nn.Module) -> Any:
    """The outermost model of transformers in a model, or None."""
    modules = unwrap_model(model).modules()
    return next((m for m in modules if is_instance(m, "transformers.modeling_utils", "PreTrainedModel")), None)


def find_objective(model: nn.Module) -> Objective | None:
    """What the language model of transformers in a model predicts; None if there is none."""
    transformer = find_transformer(model)
    if transformer is None or transformer.get_output_embeddings() is None:
        return None
    if getattr(transformer.config, "is_encoder_decoder", False):
        return "sequence to sequence"
    is_masked = any(cls.__name__.endswith("MaskedLM") for cls in type(transformer).__mro__)
    return "causal" if transformer.can_generate() and not is_masked else "masked"


def warn_vocabularies(task_size: int, model_size: int | None, remedy: str) -> list[str]:
    """A warning if the numbers of tokens show that task and model have different tokenizers."""
    if model_size is None or task_size <= model_size <= task_size * MAX_VOCABULARY_PADDING:
        return []
    return [
        WarningText(
            "text-encoding",
            f"the task has a vocabulary of {task_size} tokens, but the model has {model_size}; {remedy}",
        )
    ]


def choose_eval_batch_size(model: nn.Module, batch_size: int | None) -> int | None:
    """Samples per forward pass in evaluations of a model of transformers or timm; None for other models."""
    is_pretrained = find_transformer(model) is not None or any(hasattr(m, "pretrained_cfg") for m in model.modules())
    return max(batch_size, MIN_EVAL_BATCH_SIZE) if is_pretrained and batch_size else None
