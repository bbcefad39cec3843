"""Finds a pretrained model in a folder or on the Hugging Face Hub, and loads it with transformers or timm."""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn

from gossipsim.files.paths import resolve_input_path, resolve_spelling, suggest_path
from gossipsim.spec import did_you_mean, format_error_line
from gossipsim.utils.installing import format_install_hint

CONFIG_FILE = "config.json"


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


class Loaded(NamedTuple):
    """A model as the library has loaded it.

    Attributes:
        new_modules: The modules for which the files have no weights, innermost first.
        peft_task: The `task_type` of peft for its head.
    """

    model: nn.Module
    new_modules: tuple[str, ...] = ()
    peft_task: str | None = None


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


def load_timm_model(source: Source, channels: int | None) -> Loaded:
    """A model of timm with its published classifier. timm adapts the first layer to the number of input channels."""
    timm = import_optional("timm")
    path = f"local-dir:{source.name}" if source.revision is None else f"hf-hub:{source.name}@{source.revision}"
    with _load_errors(source):
        return Loaded(timm.create_model(path, pretrained=True, **({} if channels is None else {"in_chans": channels})))


def read_transformers_config(source: Source, changes: Mapping[str, Any], *, trust_remote_code: bool) -> Any:
    """The configuration of a model of transformers, with some entries changed."""
    transformers = import_optional("transformers")
    with _load_errors(source):
        config = transformers.AutoConfig.from_pretrained(
            source.name, revision=source.revision, trust_remote_code=trust_remote_code
        )
    for key, value in changes.items():
        if key.startswith("_") or not hasattr(config, key):
            raise ValueError(f"config of {source.name} has no entry {key!r}{did_you_mean(key, config.to_dict())}")
        setattr(config, key, value)
    return config


def find_published_head(config: Any) -> str | None:
    """The head that a model of transformers was saved with; None if it has none of :data:`HEADS`."""
    published = {name.replace("WithLMHeadModel", "ForConditionalGeneration") for name in config.architectures or ()}
    return next((head for head in HEADS if _find_head(head, config)[1] in published), None)


def _find_head(head: str, config: Any) -> tuple[Head | None, str | None]:
    """The entry of :data:`HEADS` for an architecture, and the name of its class."""
    transformers = import_optional("transformers")
    for entry in HEADS[head]:
        if remote_class := getattr(config, "auto_map", {}).get(f"AutoModelFor{entry.auto_class}"):
            return entry, remote_class.rpartition(".")[2]
        if type(config) in (classes := getattr(transformers, f"MODEL_FOR_{entry.mapping}_MAPPING")):
            return entry, getattr(classes[type(config)], "__name__", None)
    return None, None


def load_transformers_model(source: Source, config: Any, head: str | None, *, trust_remote_code: bool) -> Loaded:
    """A model of transformers in its published dtype. `head` is a key of :data:`HEADS`, "none", or None: as saved."""
    transformers, entry = import_optional("transformers"), None
    if head in HEADS:
        if (entry := _find_head(head, config)[0]) is None:
            available = [name for name in HEADS if _find_head(name, config)[0]]
            raise ValueError(
                f"head {head!r} does not exist for {source.name}; it has {', '.join([*available, 'none'])}"
            )
        loader = getattr(transformers, f"AutoModelFor{entry.auto_class}")
    else:
        loader = getattr(transformers, (config.architectures or [""])[0], None) if head is None else None
        if not (isinstance(loader, type) and issubclass(loader, transformers.PreTrainedModel)):
            loader = transformers.AutoModel
    with _load_errors(source), silence_transformers():
        model, report = loader.from_pretrained(
            source.name,
            revision=source.revision,
            config=config,
            dtype="auto",
            trust_remote_code=trust_remote_code,
            ignore_mismatched_sizes=True,
            output_loading_info=True,
        )
    missing = {*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])}
    _warn_missing_base(source, model, missing)
    return Loaded(model, _list_new_modules(model, missing), None if entry is None else entry.peft_task)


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


@contextmanager
def _load_errors(source: Source) -> Iterator[None]:
    try:
        yield
    except MemoryError:
        raise
    except Exception as error:  # downloads, damaged files and unknown architectures raise many kinds
        if "trust_remote_code" in str(error):
            reason = 'it runs code of its authors; read that code, then add "trust_remote_code": true'
        else:
            reason = _explain_failure(error)
        raise ValueError(f"name {source.name!r} cannot be loaded: {reason}") from error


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
