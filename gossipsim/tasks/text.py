"""Language modeling: next-token prediction on texts."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterator, Mapping, Sequence, Sized
from functools import partial
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from numpy.lib.stride_tricks import sliding_window_view
from torch import Tensor
from torch.nn import functional
from torch.utils.data import ConcatDataset, TensorDataset

from gossipsim.data.columns import OnDemand, join_on_demand
from gossipsim.data.groups import Groups
from gossipsim.data.in_memory import Held, to_tensor_dataset
from gossipsim.data.samples import Samples
from gossipsim.data.stand_ins import join_node_datasets, number_shards
from gossipsim.spec.built import notes_state
from gossipsim.spec.config.input_files import hash_file, hash_files
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.spec.ranges import PositiveInt, ProperFraction
from gossipsim.spec.signature import checked, keeps_arguments
from gossipsim.tasks.corpora import HELP_TOPICS, hash_texts, read_texts
from gossipsim.tasks.node_files import check_held_out, is_per_node_path, list_node_paths
from gossipsim.tasks.outputs import get_logits
from gossipsim.tasks.token_files import (
    CorpusPaths,
    Tokens,
    advise_on_skipped_tokens,
    find_shared_files,
    has_tokens,
    hash_shards,
    list_files,
    map_shards,
    names_shards,
    refer_to_file,
)
from gossipsim.tasks.tokenizers import hash_tokenizer_files, load_tokenizer, tokenize_serially
from gossipsim.utils.files.paths import FileError, resolve_spelling
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.text import format_install_hint
from gossipsim.world.hosting import Hosting, get_hosting

MAX_HELD_TOKENS = 1 << 24
"""Size above which the sets of a task with shards are read batch by batch. In memory, a token takes 16 bytes, not 2.

Without shards, a set is held if it fits into memory, like any other.
"""


def compute_perplexity(loss: float) -> float:
    """exp(loss) for a mean cross-entropy in nats, without overflow."""
    return math.exp(min(loss, 700.0))


class LanguageModeling:
    """The base of tasks with tokens: logits (batch, length, num_classes) against the next tokens (batch, length).

    Attributes:
        bytes_per_token: Average number of bytes per token, if known.
    """

    num_classes: int
    bytes_per_token: float | None = None

    def loss_fn(self, output: object, target: Tensor) -> Tensor:
        """The mean cross-entropy, in nats per token."""
        return functional.cross_entropy(get_logits(output).flatten(0, -2), target.flatten())

    def metrics_fn(self, output: object, target: Tensor) -> dict[str, float]:
        """`perplexity`, and `bits_per_byte` for tokens of text."""
        return self.derive_metrics(float(self.loss_fn(output, target)))

    def derive_metrics(self, loss: float) -> dict[str, float]:
        """The metrics that follow from the loss of a whole set."""
        metrics = {"perplexity": compute_perplexity(loss)}
        if self.bytes_per_token is not None:
            metrics["bits_per_byte"] = loss / math.log(2) / self.bytes_per_token
        return metrics


@notes_state
@keeps_arguments
@checked
class TextTask(LanguageModeling):
    """Next-token prediction on a text: inputs (context,), with a class for the token after each position.

    The text is split into sequences of `context` tokens. The last sequences of each group are held out, and no node
    trains on their targets.

    Args:
        path: A text file, a folder of them, or a file of tokens: ``.npy``, or ``.bin`` with 16-bit tokens or the header
            of llm.c. A list of such files, or a pattern such as "train_*.bin", is one corpus; no sequence crosses two
            files, and the files of `test` and `val` are left out. Default: Python's help topics, 465,000 characters.
            With `{node}` in it, each node has its own text, which only its rank opens.
        context: Context length in tokens.
        tokens: "bytes", "characters", the JSON file of a tokenizer of Hugging Face's `tokenizers`, or the name or
            folder of a model of transformers, such as "distilbert/distilgpt2".
        test: Fraction of the text for the test set, or another text in any form of `path`. Default: 0.1, or 0 with
            `{node}`.
        val: Validation set, in the same form as `test`.
        groups: Group of each sequence, for :class:`gossipsim.data.ByGroup`: "file" for each file or help topic, a
            string that separates the groups in a text, such as "<|endoftext|>", or a number of contiguous parts of
            equal length.
        num_tokens: Vocabulary size of a file of tokens. Default: determined from all tokens.
        nodes: Number of nodes, for `{node}` in the path.

    Raises:
        ValueError: A value is out of range, or the text is too short.
    """

    shards: list[Tensor] | None = None
    test_shards: list[Tensor] | None = None
    assumptions: tuple[str, ...] = ()
    header_notes: tuple[str, ...] = ()

    def __init__(
        self,
        path: str | list[str] | None = None,
        context: PositiveInt = 64,
        tokens: str = "bytes",
        test: ProperFraction | str | list[str] | None = None,
        val: ProperFraction | str | list[str] = 0.0,
        groups: Literal["file"] | str | PositiveInt | None = "file",
        num_tokens: int | None = None,
        nodes: int | None = None,
    ) -> None:
        path, test, val = map(_spell_path, (path, test, val))
        is_per_node = is_per_node_path(path)
        hosting = get_hosting(nodes) if is_per_node else Hosting(1)
        if notes := tuple(_list_assumptions(path, val, test)):
            self.assumptions = notes
        if test is None:
            test = 0.0 if is_per_node else 0.1
        held_out = {"val": val, "test": test}
        check_held_out(path, held_out, hosting)
        shares, files = _parse_held_out(held_out)

        paths: list[Any] = [path]
        if isinstance(path, str) and is_per_node:
            paths = list_node_paths(path, hosting, lambda source: _hash_source(_omit_held_out(source, val, test)))
        if omitted := sorted({file for source in paths for file in _find_held_out(source, val, test)}):
            self.header_notes = (f"the nodes do not train on {abbreviate_names(omitted)}, which val or test names",)
        paths = [_omit_held_out(source, val, test) for source in paths]
        if [] in paths and omitted:
            raise ValueError("val and test name all files of path; narrow them, or hold out a fraction")
        corpora, self.num_classes, self.bytes_per_token = _load_tokens(
            paths, list(files.values()), tokens, None if isinstance(groups, int) else groups, num_tokens, hosting
        )
        if isinstance(groups, int):
            if any(len(corpus) > 1 for corpus in corpora[: len(paths)]):
                raise ValueError(
                    f"groups={groups} cuts one file into parts, but each of these files is a group already"
                )
            corpora = [_cut_into_parts(corpus, groups) if len(corpus) == 1 else corpus for corpus in corpora]
        self.input_shape = (context,)

        training_texts = corpora[: len(paths)]
        held_out_texts = dict(zip(files, corpora[len(paths) :], strict=True))
        kind = _ShardPieces if any(map(names_shards, [*paths, *files.values()])) else _Pieces
        pieces = _split_texts(training_texts, held_out_texts, context, shares["test"], shares["val"], kind)
        self.train, self.val, self.test = (_build_dataset(texts, context) for texts in pieces.values())
        self.groups = None
        self.test_groups = None
        if is_per_node:
            self.train, self.shards = join_node_datasets(self.train, list(map(len, pieces["train"])), hosting)
            if shares["test"]:
                self.test_shards = number_shards(list(map(len, pieces["test"])))
        else:
            self.groups = pieces["train"][0].groups
            self.test_groups = pieces["test"][0].groups

    @staticmethod
    def inputs(
        path: CorpusPaths | None = None, test: object = None, val: object = None, tokens: object = None, **_: object
    ) -> dict[str, str]:
        """The SHA-256 of shards, of the texts of folders or of the help topics, and of a tokenizer in a folder."""
        digests: dict[str, str] = {}
        path, test, val = map(_spell_path, (path, test, val))
        for source in (path, *(value for value in (test, val) if isinstance(value, str | Sequence))):
            if source is not None and (names_shards(source) or not isinstance(source, str)):
                digests |= hash_files(list_files(source))
            elif (source is None or Path(resolve_spelling(source)).is_dir()) and (digest := hash_texts(source)):
                digests[source or HELP_TOPICS] = digest
        if _find_held_out(path, val, test):  # the digests above do not say which files are trained on
            digests["training shards"] = hash_shards(_omit_held_out(path, val, test))
        return digests if tokens in ("bytes", "characters") else digests | hash_tokenizer_files(tokens)


def _parse_held_out(held_out: Mapping[str, Any]) -> tuple[dict[str, float], dict[str, CorpusPaths]]:
    """The shares of the training text that "val" and "test" take, and the files of the sets that have their own."""
    shares = dict.fromkeys(held_out, 0.0)
    files: dict[str, CorpusPaths] = {}
    for role, value in held_out.items():
        if isinstance(value, str | Sequence):
            files[role] = value
        else:
            shares[role] = value
    if shares["test"] + shares["val"] >= 1:
        raise ValueError(f"test and val must be fractions with a sum below 1, got {shares['test']} and {shares['val']}")
    return shares, files


def _spell_path(value: Any) -> Any:
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def _find_held_out(path: CorpusPaths | None, *held_out: object) -> list[str]:
    """The files of a list or a pattern that a held-out set names too."""
    if path is None or not names_shards(path):
        return []
    sources = [source for source in held_out if isinstance(source, str | Sequence)]
    return [file for source in sources for file in find_shared_files(path, source)]


def _omit_held_out(path: Any, *held_out: object) -> Any:
    """The source of a training text without the files of held-out sets."""
    omitted = _find_held_out(path, *held_out)
    if not omitted:
        return path
    return [file for file in list_files(path) if file not in omitted]


def _hash_source(source: CorpusPaths) -> str | None:
    if isinstance(source, str) and not names_shards(source):
        return hash_file(source) or hash_texts(source)
    return hash_shards(source)


def _list_assumptions(
    path: CorpusPaths | None, val: float | CorpusPaths, test: float | CorpusPaths | None
) -> Iterator[str]:
    """What a user who comes from nanoGPT would not expect."""
    if isinstance(val, str | Sequence) and test is None and not is_per_node_path(path):
        yield WarningText(
            "evaluation-data",
            "a tenth of the training text is the test set, although val is a file; set test=0 to train on all of it",
        )
    for source in (path, val, test):
        if isinstance(source, str) and (advice := advise_on_skipped_tokens(source)):
            yield WarningText("unused-data", advice)


def _cut_into_parts(corpus: dict[str, Tokens], count: int) -> dict[str, Tokens]:
    """An ungrouped text as contiguous groups of equal length."""
    (tokens,) = corpus.values()
    return {f"part {index}": part for index, part in enumerate(np.array_split(tokens, count))}


def _split_texts(
    training: Sequence[dict[str, Tokens]],
    held_out: dict[str, dict[str, Tokens]],
    context: int,
    test: float,
    val: float,
    kind: type[_Pieces],
) -> dict[str, list[_Pieces]]:
    """The sequences of each role: a share of each training text, or the whole text that `held_out` has for it."""
    splits = [_split_sequences(text, context, test, val, kind) for text in training]
    pieces = {role: [split[role] for split in splits] for role in ("train", "val", "test")}
    for role, text in held_out.items():
        pieces[role] = [_split_sequences(text, context, test=0, val=0, kind=kind)["train"]]
    if not all(map(len, pieces["train"])):
        raise ValueError("test and val leave no text for training; reduce them")
    return pieces


def _split_sequences(
    parts: dict[str, Tokens], context: int, test: float, val: float, kind: type[_Pieces]
) -> dict[str, _Pieces]:
    """The sequences of a text by role. The last ones of each part are held out."""
    # A sequence also needs the token after it.
    starts_by_part = {name: np.arange(0, len(part) - context, context, dtype=np.int64) for name, part in parts.items()}
    if not any(map(len, starts_by_part.values())):
        raise ValueError(f"context is {context}, but no part of the text is longer; reduce it")
    roles: dict[str, list[tuple[str, Tokens]]] = {"train": [], "val": [], "test": []}
    for name, starts in starts_by_part.items():
        ends = [len(starts) - round(share * len(starts)) for share in (test + val, test)]
        for role, selection in zip(roles, np.split(starts, ends), strict=True):
            roles[role].append((name, selection))
    return {role: kind(parts, selection, context) for role, selection in roles.items()}


class _Pieces:
    """Sequences of the texts by index, as (tokens, next tokens)."""

    def __init__(self, parts: dict[str, Tokens], selection: Sequence[tuple[str, Tokens]], context: int) -> None:
        self._parts = [parts[name] for name, _ in selection]
        self._starts = np.concatenate([starts for _, starts in selection])
        self._context = context
        self._part_index = np.repeat(np.arange(len(selection)), [len(starts) for _, starts in selection])
        self.groups = Groups(torch.from_numpy(self._part_index), tuple(name for name, _ in selection))

    def __len__(self) -> int:
        return len(self._starts)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        part, start = self._parts[self._part_index[index]], self._starts[index]
        piece = torch.from_numpy(part[start : start + self._context + 1].astype(np.int64))
        return piece[:-1], piece[1:]


class _ShardPieces(_Pieces):
    """The sequences of a task with shards. They can stay in their files."""

    def __getstate__(self) -> dict[str, Any]:
        """Copies and checksums of a large corpus name its files, instead of reading them into memory."""
        if sum(map(len, self._parts)) <= MAX_HELD_TOKENS:
            return vars(self)
        return vars(self) | {"_parts": list(map(refer_to_file, self._parts))}

    def read(self, indices: list[int], offset: int) -> Tensor:
        """Several sequences at once, (len(indices), context): their tokens, or with an offset of 1 the next ones."""
        sequences = np.empty((len(indices), self._context), np.int64)
        parts, starts = self._part_index[indices], self._starts[indices] + offset
        for part in np.unique(parts):
            rows = parts == part
            sequences[rows] = sliding_window_view(self._parts[part], self._context)[starts[rows]]
        return torch.from_numpy(sequences)


def _build_dataset(texts: Sequence[Any], context: int) -> TensorDataset | None:
    """The sequences of several texts as one data set."""
    if not (count := sum(map(len, texts))):
        return None
    joined = texts[0] if len(texts) == 1 else ConcatDataset(texts)
    if isinstance(texts[0], _ShardPieces) and count * context > MAX_HELD_TOKENS:
        inputs, targets = (_map_column(texts, context, offset) for offset in (0, 1))
        return Held((inputs, targets), Samples(joined))
    dataset: TensorDataset = to_tensor_dataset(joined)
    return dataset


def _map_column(texts: Sequence[_ShardPieces], context: int, offset: int) -> OnDemand:
    """The tokens of the sequences of several texts, or with an offset of 1 the next ones."""
    cpu = torch.device("cpu")
    columns = [OnDemand(partial(text.read, offset=offset), (len(text), context), torch.int64, cpu) for text in texts]
    return columns[0] if len(columns) == 1 else join_on_demand(columns)


def _load_tokens(
    paths: Sequence[Any],
    held_out: Sequence[CorpusPaths],
    tokens: str,
    groups: str | None,
    num_tokens: int | None,
    hosting: Hosting,
) -> tuple[list[dict[str, Tokens]], int, float | None]:
    """The tokens of each group of each text, the vocabulary size, and the average number of bytes per token.

    Args:
        paths: The training texts of this rank.
        held_out: The texts that follow them in the result.
    """
    sources: list[Any] = [*paths, *held_out]
    are_tokens = list(map(has_tokens, sources))
    if any(are_tokens):
        if not all(are_tokens):
            raise ValueError("path, test and val must all be texts, or all be files of tokens")
        stored, vocab_size = _map_token_files(sources, num_tokens, hosting)
        return stored, vocab_size, None
    corpora = [_group_texts(_read_texts(path), groups) for path in sources]
    if tokens == "bytes":
        return [{name: np.frombuffer(text, np.uint8) for name, text in texts.items()} for texts in corpora], 256, 1.0
    encoded, vocab_size = _encode_corpora(corpora, tokens, hosting)
    # Only training texts count: every rank has the held-out texts, so their weight would depend on the layout.
    lengths = [_sum_lengths(corpora[: len(paths)]), _sum_lengths(encoded[: len(paths)])]
    total_bytes, total_tokens = map(sum, zip(*hosting.gather_ranks("lengths", lengths), strict=True))
    return encoded, vocab_size, total_bytes / max(total_tokens, 1)


def _read_texts(path: str | None) -> dict[str, bytes]:
    try:
        return read_texts(path)
    except FileError as error:
        if advice := advise_on_skipped_tokens(path):
            raise FileError(f"{error}: {advice}") from None
        raise


def _map_token_files(
    paths: Sequence[Any], num_tokens: int | None, hosting: Hosting
) -> tuple[list[dict[str, Tokens]], int]:
    """The tokens of each file as one group, and the vocabulary size over all ranks."""
    stored = list(map(map_shards, paths))
    vocab_size = num_tokens or 1 + max(int(values.max()) for groups in stored for values in groups.values())
    return stored, max(hosting.gather_ranks("vocabulary", vocab_size))


def _encode_corpora(
    corpora: Sequence[Mapping[str, bytes]], tokens: str, hosting: Hosting
) -> tuple[list[dict[str, Tokens]], int]:
    """The tokens of each group of each text, and the size of the one vocabulary that they share."""
    decoded = {(k, name): _decode_utf8(name, text) for k, texts in enumerate(corpora) for name, text in texts.items()}
    codes, vocab_size = _tokenize_texts(decoded, tokens, hosting)
    encoded = [{name: codes[k, name] for name in texts} for k, texts in enumerate(corpora)]
    return encoded, vocab_size


def _sum_lengths(corpora: Sequence[Mapping[str, Sized]]) -> int:
    return sum(len(group) for groups in corpora for group in groups.values())


def _group_texts(texts: dict[str, bytes], groups: str | None) -> dict[str, bytes]:
    if groups is None:
        return {"text": b"\n".join(texts.values())}
    if groups == "file":
        return texts
    return {
        f"{name} {index}": part
        for name, text in texts.items()
        for index, part in enumerate(filter(None, text.split(groups.encode())))
    }


def _decode_utf8(name: str, text: bytes) -> str:
    try:
        return text.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise FileError(
            f'{name} is not in UTF-8 (byte {error.start}): convert it to UTF-8, or set tokens to "bytes"'
        ) from None


def _tokenize_texts(texts: dict[Any, str], tokens: str, hosting: Hosting) -> tuple[dict[Any, Tokens], int]:
    if tokens == "characters":
        alphabet = sorted(set().union(*hosting.gather_ranks("alphabet", sorted(set().union(*texts.values())))))
        code_points = np.array([ord(character) for character in alphabet])
        codes = {name: np.frombuffer(text.encode("utf-32-le"), dtype=np.uint32) for name, text in texts.items()}
        return {name: np.searchsorted(code_points, code) for name, code in codes.items()}, len(alphabet)
    if not (source := Path(resolve_spelling(tokens))).is_file():
        if not source.is_dir() and ("/" not in tokens or source.suffix == ".json"):
            raise ValueError(
                f'tokens must be "bytes", "characters" or the JSON file of a tokenizer, or a model such as '
                f'"distilbert/distilgpt2", got {tokens!r}'
            )
        encode = load_tokenizer(tokens)
        with tokenize_serially():
            ids = {name: encode(text, add_special_tokens=False, verbose=False) for name, text in texts.items()}
        return {name: np.array(encoded["input_ids"]) for name, encoded in ids.items()}, len(encode)
    try:
        from tokenizers import Tokenizer  # type: ignore[import-not-found, unused-ignore]
    except ImportError:
        hint = format_install_hint("tokenizers")
        raise ValueError(f"tokens: a tokenizer's file needs the package tokenizers: {hint}") from None
    stored = json.loads(Path(resolve_spelling(tokens)).read_text(encoding="utf-8"))
    stored |= {"truncation": None, "padding": None}  # settings for the lengths of a specific model
    tokenizer = Tokenizer.from_str(json.dumps(stored))
    if hasattr(tokenizer, "compile"):  # tokenizers 1.0
        tokenizer = tokenizer.compile()
    return {name: np.array(tokenizer.encode(text).ids) for name, text in texts.items()}, tokenizer.get_vocab_size()
