"""Tokenizers of transformers, from a model's name, a folder, a file or an object.

The tokenizer owns the special tokens: batches, models, `run.model()` and exports all follow it.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from torch import nn

from gossipsim.spec.config.input_files import hash_file
from gossipsim.spec.given import is_instance
from gossipsim.tasks.chats import find_turn_end
from gossipsim.tasks.signatures import find_objective, find_transformer
from gossipsim.utils.files.paths import resolve_input_path
from gossipsim.utils.text import format_error_line, format_install_hint

_FILE_PATTERNS = ("*token*", "vocab.*", "merges.txt", "*.model")
"""The files of a tokenizer in the folder of a model."""

PAD, ENDS = "pad_token_id", "eos_token_id"

_changes: WeakKeyDictionary[nn.Module, dict[str, Any]] = WeakKeyDictionary()


def load_tokenizer(source: Any) -> Any:
    """A tokenizer that can pad, on the right. An object is copied. Code from a repository is never run.

    Raises:
        ValueError: transformers is not installed, or there is no such tokenizer.
    """
    try:
        import transformers
    except ImportError:
        raise ValueError(f"tokenizer needs the package transformers: {format_install_hint('transformers')}") from None
    library: Any = transformers
    if isinstance(source, str | os.PathLike):
        tokenizer = _read_tokenizer(library, os.fspath(source))
    elif is_instance(source, "tokenizers", "Tokenizer"):
        tokenizer = library.PreTrainedTokenizerFast(tokenizer_object=copy.deepcopy(source))
    elif isinstance(source, library.PreTrainedTokenizerBase):
        tokenizer = copy.deepcopy(source)
    else:
        raise ValueError(f"tokenizer must be a name, a folder or one of transformers, got a {type(source).__name__}")
    if tokenizer.pad_token is None:  # any token will do, since padding is masked
        tokenizer.pad_token = tokenizer.eos_token or tokenizer.unk_token or tokenizer.convert_ids_to_tokens(0)
    tokenizer.padding_side = "right"  # on the left, it would move the positions of tokens
    return tokenizer


def _read_tokenizer(library: Any, name: str) -> Any:
    path = resolve_input_path(name)
    try:
        if os.path.isfile(path):
            return library.PreTrainedTokenizerFast(tokenizer_file=path)
        tokenizer = library.AutoTokenizer.from_pretrained(path, trust_remote_code=False)
    except Exception as error:  # the libraries raise many kinds
        raise ValueError(
            f"tokenizer {name!r} cannot be loaded; use the name of a model on huggingface.co, or a folder from "
            f"save_pretrained ({format_error_line(error)})"
        ) from error
    if len(tokenizer) <= len(tokenizer.all_special_ids):  # transformers builds an empty one from a model's config
        raise ValueError(f"tokenizer {name!r} has no vocabulary; save one there with tokenizer.save_pretrained")
    return tokenizer


def hash_tokenizer_files(source: object) -> dict[str, str]:
    """The SHA-256 of the files of a tokenizer in a folder; nothing for other sources."""
    folder = Path(resolve_input_path(source)) if isinstance(source, str) else None
    if folder is None or not folder.is_dir():
        return {}
    files = sorted({file for pattern in _FILE_PATTERNS for file in folder.glob(pattern)})
    return {f"{source}/{file.name}": digest for file in files if (digest := hash_file(str(file)))}


@contextmanager
def tokenize_serially() -> Iterator[None]:
    """A context in which tokenizers start no threads, after which this process could not fork safely."""
    name = "TOKENIZERS_PARALLELISM"
    before, os.environ[name] = os.environ.get(name), "false"
    try:
        yield
    finally:
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before


def align_model(model: nn.Module, tokenizer: Any, *, has_chats: bool = False) -> None:
    """Gives a model of transformers the tokenizer's padding token if it classifies, and end tokens if it generates."""
    if (transformer := find_transformer(model)) is None:
        return
    objective, tokens = find_objective(model), {}
    pad = getattr(transformer.config.get_text_config(), PAD, 0)
    # A decoder with a `score` classifies the last token that is not padding. Encoders may count positions from it.
    if objective is None and pad != tokenizer.pad_token_id and (pad is None or hasattr(transformer, "score")):
        tokens[PAD] = tokenizer.pad_token_id
    if objective == "causal":
        declared = transformer.generation_config.eos_token_id
        ends = [declared] if isinstance(declared, int) else list(declared or ())
        names = [tokenizer.eos_token, find_turn_end(tokenizer) if has_chats else None]
        learned = [tokenizer.convert_tokens_to_ids(name) for name in names if name]
        if set(learned) - set(ends):
            tokens[ENDS] = list(dict.fromkeys(ends + learned))
    if tokens:
        set_special_tokens(tokens, model)
        _changes[transformer] = tokens


def set_special_tokens(tokens: Mapping[str, Any], model: nn.Module) -> None:
    """Repeats the changes that :func:`get_changes` has reported."""
    if PAD in tokens:
        find_transformer(model).config.get_text_config().pad_token_id = tokens[PAD]
    if ENDS in tokens:
        find_transformer(model).generation_config.eos_token_id = list(tokens[ENDS])


def get_changes(model: nn.Module) -> dict[str, Any]:
    """The tokens that :func:`align_model` has set."""
    return _changes.get(find_transformer(model) or model, {})


def doubles_start(tokenizer: Any, text: object) -> bool:
    """Whether a text begins with the start token, and the tokenizer adds another one."""
    start = tokenizer.bos_token or tokenizer.cls_token
    if not (start and isinstance(text, str) and text.startswith(start)):
        return False
    return bool(tokenizer(start)["input_ids"][:2] == [tokenizer.convert_tokens_to_ids(start)] * 2)


def list_missing_end(tokenizer: Any, text: object, tokens: list[int]) -> list[int]:
    """The end token, unless a text or its tokens have it. Chat templates put a line break after it."""
    end = tokenizer.eos_token_id
    if end is None or tokens[-1:] == [end] or (isinstance(text, str) and text.rstrip().endswith(tokenizer.eos_token)):
        return []
    return [end]
