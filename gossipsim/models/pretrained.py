"""Pretrained models of transformers and timm by name, with a head for the task and LoRA adapters of peft."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import json
import os
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, lru_cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any, Literal, NamedTuple
from weakref import WeakKeyDictionary

from torch import nn

from gossipsim.files.paths import resolve_input_path, resolve_spelling, suggest_path
from gossipsim.models.lora import freeze_random_factors
from gossipsim.spec import checked, did_you_mean, format_error_line
from gossipsim.spec.trust import get_allowed_prefixes
from gossipsim.utils.installing import format_install_hint
from gossipsim.utils.sharing import copy_sharing
from gossipsim.utils.spelling import spell_entry, spell_option
from gossipsim.utils.streams import seeded
from gossipsim.utils.torch_private import get_forward_hooks, get_storage_address, get_version, is_batch_norm

HeadName = Literal["classification", "token_classification", "causal_lm", "masked_lm", "seq2seq_lm", "none"]
LabelsPer = Literal["sample", "position", "nothing"]

CLASSIFIERS = ("classification", "token_classification")

_ORIGIN_ATTRIBUTE = "_pretrained_origin"

_open_models: WeakKeyDictionary[nn.Module, tuple[dict[str, Any], object]] = WeakKeyDictionary()
"""The models that were built without `num_classes`, with their arguments and their state at that time."""


class Origin(NamedTuple):
    """Where a model comes from, for the summary of a run. `revision` is its commit; None for a folder."""

    name: str
    revision: str | None
    head: str | None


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
        if freeze_a and lora is None:
            raise ValueError(f"freeze_a has no effect without adapters; add {spell_entry('lora', {'r': 8})}")
        if freeze_base and lora is not None:
            raise ValueError("freeze_base has no effect with lora, which freezes the base; remove it")
        if trust_remote_code and get_allowed_prefixes():
            raise ValueError(
                f"trust_remote_code runs code outside of what {spell_option('allow')} names; remove one of them"
            )
        source = find_source(str(name), revision)
        if _is_timm_model(source):
            model, head, trained = _build_timm_model(source, head, num_classes, config, input_shape)
            defaults: dict[str, Any] = {"target_modules": _list_adaptable_layers(model, trained)}
        else:
            request = _Request(source, json.dumps(config or {}, sort_keys=True), trust_remote_code)
            head = head or _choose_head(request, num_classes, labels_per)
            model, trained, task_type = _build_transformers_model(request, head, num_classes)
            defaults = {"task_type": task_type}
        vars(model)[_ORIGIN_ATTRIBUTE] = Origin(source.name, source.revision, head)
        if lora is not None:
            model = _add_adapters(model, defaults | lora, trained, source.revision)
            if freeze_a:
                freeze_random_factors(model)
        elif freeze_base:
            _freeze_base(model, trained, num_classes)
        _start_training(model)
        if num_classes is None:
            _open_models[model] = copy.deepcopy(arguments | {"name": str(name)}), _read_state(model)
        return model


def defer_to_task(model: object) -> Any:
    """An unchanged :class:`Pretrained` without `num_classes` as its class and arguments; other values as they are."""
    if not isinstance(model, nn.Module) or model not in _open_models:
        return model
    arguments, state = _open_models[model]
    if state != _read_state(model):
        return model
    parameters = inspect.signature(Pretrained).parameters
    return partial(Pretrained, **{key: value for key, value in arguments.items() if value != parameters[key].default})


def _read_state(model: nn.Module) -> object:
    """Changes with a model. Shared weights move to a new address when they are written."""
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


def _add_adapters(model: nn.Module, options: Mapping[str, Any], trained: Sequence[str], revision: str | None) -> Any:
    peft = import_optional("peft")
    known = [field.name for field in dataclasses.fields(peft.LoraConfig)]
    if unknown := [key for key in options if key not in known]:
        raise ValueError(f"lora has no option {unknown[0]!r}{did_you_mean(unknown[0], known)}; see peft.LoraConfig")
    saved = list(dict.fromkeys([*trained, *(options.get("modules_to_save") or ())]))
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "fan_in_fan_out is set")  # peft corrects its own default for GPT-2
        config = peft.LoraConfig(**{**options, "modules_to_save": saved or None})
        return peft.get_peft_model(model, config, revision=revision)


# The files of a model, in a folder or on the Hugging Face Hub

CONFIG_FILE = "config.json"

MAX_LOADED_MODELS = 2
"""Loaded models that a process keeps. The models that are built from them share their memory."""


class Source(NamedTuple):
    """The files of a pretrained model.

    Attributes:
        name: Its name on the Hub, or the absolute path of its folder.
        revision: Its commit on the Hub; None for a folder.
        config_file: The local path of its config.json.
        stamps: Name, size and time of the files of a folder, so that it is read again after a change.
    """

    name: str
    revision: str | None
    config_file: Path
    stamps: tuple[tuple[str, int, int], ...] = ()


def import_optional(package: str) -> Any:
    """Imports a package of the extra `finetune`.

    Raises:
        ValueError: It is not installed.
    """
    try:
        return import_module(package)
    except ImportError as error:
        raise ValueError(
            f"this needs the package {package}, which cannot be imported ({format_error_line(error)}); "
            f"install it with: {format_install_hint(package.partition('.')[0])}"
        ) from error


def find_source(name: str, revision: str | None) -> Source:
    """The folder with this path, or else the model of the Hub with this name.

    Raises:
        ValueError: There is neither, or the Hub cannot be reached and the model is not in its cache.
    """
    config_file = Path(resolve_input_path(os.path.join(name, CONFIG_FILE))).absolute()
    if config_file.is_file():
        if revision is not None:
            raise ValueError(f"revision has no effect on the folder {name!r}; remove it")
        files = ((file.name, file.stat()) for file in sorted(config_file.parent.iterdir()) if file.is_file())
        stamps = tuple((file, status.st_size, status.st_mtime_ns) for file, status in files)
        return Source(str(config_file.parent), None, config_file, stamps)
    path = resolve_spelling(name)
    if os.path.exists(path):
        raise ValueError(f"name {name!r} has no {CONFIG_FILE}; give a folder that save_pretrained has written")
    if name.startswith((".", "/", "~")) or name.count("/") > 1:
        raise ValueError(f"name {name!r}: there is no folder {os.path.abspath(path)!r}{suggest_path(path)}")
    return _find_on_hub(name, revision)


@cache  # all models of a process have the same commit, even if the branch moves
def _find_on_hub(name: str, revision: str | None) -> Source:
    hub = import_optional("huggingface_hub")
    try:
        config_file = Path(hub.hf_hub_download(name, CONFIG_FILE, revision=revision))
    except Exception as error:  # the clients raise many kinds
        subject = f"name {name!r}" + ("" if revision is None else f" with the revision {revision!r}")
        raise ValueError(
            f"{subject} is not a folder, and cannot be downloaded from the Hugging Face Hub "
            f"({_explain_failure(error)}); "
            'check the connection and the name, which has the form "distilbert/distilgpt2" or "timm/resnet18.a1_in1k"'
        ) from error
    return Source(name, config_file.parent.name, config_file)


def _explain_failure(error: BaseException) -> str:
    """The status of the Hub's answer, or the first line of the original error."""
    while (status := getattr(getattr(error, "response", None), "status_code", None)) is None and error.__cause__:
        error = error.__cause__
    if status in (401, 403, 404):
        return f"HTTP {status}: it does not exist, or needs `hf auth login`"
    return f"{type(error).__name__}: {format_error_line(error)}"


@contextmanager
def _load_errors(source: Source) -> Iterator[None]:
    try:
        yield
    except MemoryError:
        raise
    except Exception as error:  # downloads, damaged files and unknown architectures raise many kinds
        if "trust_remote_code" in str(error):
            reason = f"it runs code of its authors; read that code, then add {spell_entry('trust_remote_code', True)}"
        else:
            reason = _explain_failure(error)
        raise ValueError(f"name {source.name!r} cannot be loaded: {reason}") from error


# timm


def _is_timm_model(source: Source) -> bool:
    try:
        config = json.loads(source.config_file.read_bytes())
    except ValueError as error:
        raise ValueError(f"name {source.name!r}: {source.config_file} is damaged ({error})") from error
    return "architecture" in config and "model_type" not in config


@lru_cache(MAX_LOADED_MODELS)
def _load_timm_model(source: Source, channels: int | None) -> Any:
    """A model of timm with its published classifier. timm adapts the first layer to the number of input channels."""
    path = f"local-dir:{source.name}" if source.revision is None else f"hf-hub:{source.name}@{source.revision}"
    with seeded(0, None, "pretrained"):
        timm = import_optional("timm")
        with _load_errors(source):
            return timm.create_model(path, pretrained=True, **({} if channels is None else {"in_chans": channels}))


def _build_timm_model(
    source: Source, head: HeadName | None, classes: int | None, config: object, input_shape: Sequence[int] | None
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


# transformers


def _list_adaptable_layers(model: nn.Module, head_modules: Sequence[str]) -> list[str]:
    """The linear layers and ungrouped convolutions outside of the head. peft has no default for models of timm."""
    paths = []
    for path, module in model.named_modules():
        is_adaptable = isinstance(module, nn.Linear | nn.Conv2d) and getattr(module, "groups", 1) == 1
        if is_adaptable and path not in head_modules:
            paths.append(path)
    return paths


class Head(NamedTuple):
    """A kind of output layer: the end of the name of its `AutoModelFor...` in transformers, and its task in peft."""

    auto_class: str
    mapping: str
    peft_task: str | None


HEADS = {
    "classification": (
        Head("SequenceClassification", "SEQUENCE_CLASSIFICATION", "SEQ_CLS"),
        Head("ImageClassification", "IMAGE_CLASSIFICATION", None),
        Head("AudioClassification", "AUDIO_CLASSIFICATION", None),
    ),
    "token_classification": (Head("TokenClassification", "TOKEN_CLASSIFICATION", "TOKEN_CLS"),),
    "seq2seq_lm": (Head("Seq2SeqLM", "SEQ_TO_SEQ_CAUSAL_LM", "SEQ_2_SEQ_LM"),),
    "masked_lm": (Head("MaskedLM", "MASKED_LM", None),),
    "causal_lm": (Head("CausalLM", "CAUSAL_LM", "CAUSAL_LM"),),
}
"""The values of `head`. The first entry that transformers has for an architecture is used."""


class Loaded(NamedTuple):
    """A model as the library has loaded it.

    Attributes:
        new_modules: The modules for which the files have no weights, innermost first.
        peft_task: The `task_type` of peft for its head.
    """

    model: nn.Module
    new_modules: tuple[str, ...]
    peft_task: str | None


class _Request(NamedTuple):
    """What decides the loaded weights, besides the head. `changes` of the configuration are JSON."""

    source: Source
    changes: str
    trust_remote_code: bool

    def read_config(self) -> Any:
        """The configuration of the model, with the changes."""
        source = self.source
        transformers = import_optional("transformers")
        with _load_errors(source):
            config = transformers.AutoConfig.from_pretrained(
                source.name, revision=source.revision, trust_remote_code=self.trust_remote_code
            )
        for key, value in json.loads(self.changes).items():
            if key.startswith("_") or not hasattr(config, key):
                raise ValueError(f"config of {source.name} has no entry {key!r}{did_you_mean(key, config.to_dict())}")
            setattr(config, key, value)
        return config


@lru_cache(64)
def _choose_head(request: _Request, classes: int | None, labels_per: LabelsPer) -> Any:
    """The head for a task; None: the class that the model was saved with, which has no known head."""
    if classes is not None and labels_per == "sample":
        return "classification"
    config = request.read_config()
    saved = {name.replace("WithLMHeadModel", "ForConditionalGeneration") for name in config.architectures or ()}
    published = next((head for head in HEADS if _find_head(head, config)[1] in saved), None)
    if classes is not None and classes > 1 and labels_per == "position" and published in (None, "classification"):
        return "token_classification"
    return published


def _find_head(head: str, config: Any) -> tuple[Head | None, str | None]:
    """The entry of :data:`HEADS` for an architecture, and the name of its class."""
    transformers = import_optional("transformers")
    for entry in HEADS[head]:
        if remote_class := getattr(config, "auto_map", {}).get(f"AutoModelFor{entry.auto_class}"):
            return entry, remote_class.rpartition(".")[2]
        if type(config) in (classes := getattr(transformers, f"MODEL_FOR_{entry.mapping}_MAPPING")):
            return entry, getattr(classes[type(config)], "__name__", None)
    return None, None


def _find_loader(source: Source, config: Any, head: str | None) -> tuple[Any, str | None]:
    """The class that loads a head, and its task in peft. `head` is a key of :data:`HEADS`, "none" or None: as saved."""
    transformers = import_optional("transformers")
    if head not in HEADS:
        saved = getattr(transformers, (config.architectures or [""])[0], None) if head is None else None
        is_model = isinstance(saved, type) and issubclass(saved, transformers.PreTrainedModel)
        return saved if is_model else transformers.AutoModel, None
    if (entry := _find_head(head, config)[0]) is None:
        available = [name for name in HEADS if _find_head(name, config)[0]]
        raise ValueError(f"head {head!r} does not exist for {source.name}; it has {', '.join([*available, 'none'])}")
    return getattr(transformers, f"AutoModelFor{entry.auto_class}"), entry.peft_task


@lru_cache(MAX_LOADED_MODELS)
def _load_transformers_model(request: _Request, head: str | None, classes: int | None) -> Loaded:
    """A model in its published dtype."""
    source = request.source
    config = request.read_config()
    if classes is not None:
        config.num_labels = classes
    if head in CLASSIFIERS and getattr(config, "pad_token_id", 0) is None:  # GPT-2 finds the last token by it
        end = config.eos_token_id
        config.pad_token_id = end[0] if isinstance(end, list) else end
    with seeded(0, None, "pretrained"):
        loader, peft_task = _find_loader(source, config, head)
        with _load_errors(source), silence_transformers():
            model, report = loader.from_pretrained(
                source.name,
                revision=source.revision,
                config=config,
                dtype="auto",
                trust_remote_code=request.trust_remote_code,
                ignore_mismatched_sizes=True,
                output_loading_info=True,
            )
    missing = {*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])}
    _warn_missing_base(source, model, missing)
    return Loaded(model, _list_new_modules(model, missing), peft_task)


def _warn_missing_base(source: Source, model: Any, missing: set[str]) -> None:
    """Replaces the report of transformers, which also lists every new head."""
    prefix = "" if model.base_model is model else f"{model.base_model_prefix}."
    if names := sorted(name for name in missing if name.startswith(prefix) and "pooler." not in name):
        text = f"{source.name} has no fitting weights for {len(names)} tensors of its base, such as {names[0]}"
        warnings.warn(f"{text}; they start from random values", stacklevel=2)


def _list_new_modules(model: nn.Module, missing: set[str]) -> tuple[str, ...]:
    contents = {
        path: {name for name, _ in module.named_parameters(path)} for path, module in model.named_modules() if path
    }
    return tuple(path for path, names in reversed(contents.items()) if names and names <= missing)


def _build_transformers_model(
    request: _Request, head: str | None, classes: int | None
) -> tuple[nn.Module, list[str], str | None]:
    """The model, the modules that are trained even on a frozen base, and its task in peft."""
    loaded = _load_transformers_model(request, head, classes if head in CLASSIFIERS else None)
    model: Any = copy_sharing(loaded.model, loaded.model.parameters())
    for path in loaded.new_modules:  # every seed draws its own head
        model._init_weights(model.get_submodule(path))
    trained = [path for path in loaded.new_modules if path.rpartition(".")[0] not in loaded.new_modules]
    if head in CLASSIFIERS:
        heads = (path for path, child in model.named_children() if child is not model.base_model)
        trained += [path for path in heads if list(model.get_submodule(path).parameters())]
    return model, list(dict.fromkeys(trained)), loaded.peft_task


@contextmanager
def silence_transformers() -> Iterator[None]:
    """A context without the reports and progress bars of transformers."""
    logging = import_optional("transformers").utils.logging
    verbosity, has_bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(verbosity)
        if has_bars:
            logging.enable_progress_bar()
