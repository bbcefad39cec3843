"""Batches of texts: tokenizes the samples of a batch as its model needs them, and pads them to the longest one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.nn.utils.rnn import pad_sequence

from gossipsim.data.columns import convert_batch
from gossipsim.data.samples import READ_BATCH_SIZE, convert_value, iter_with_progress
from gossipsim.data.sources import Collate, Source
from gossipsim.tasks.batches import Unpacking
from gossipsim.tasks.chats import TEMPLATE_ENTRIES, encode_chat, find_turn_end, is_chat, warn_about_chats
from gossipsim.tasks.model_loss import LABELS, shift_labels
from gossipsim.tasks.outputs import IGNORE_INDEX, get_logits
from gossipsim.tasks.signatures import Objective, find_objective, find_transformer, unwrap_model, warn_vocabularies
from gossipsim.tasks.text_entries import TOKENS, to_python
from gossipsim.tasks.text_samples import TextLayout
from gossipsim.tasks.tokenizers import align_model, doubles_start, get_changes, list_missing_end, tokenize_serially
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.streams import seeded

MAX_DECLARED_LENGTH = 1 << 30
"""Tokenizers without a limit declare a length above this one."""

PADDING_TOLERANCES = {True: 0.1, False: 1e-3}
"""Relative change of the outputs that rounding may cause, by whether a model has 16-bit weights."""

Sample = Mapping[str, Any]


@dataclass(frozen=True)
class TextCollator:
    """Makes a batch with `input_ids`, `attention_mask`, `labels` and the further numeric entries of some samples.

    :meth:`fit` adapts the collator to a model. For a batch, `_encode` turns each sample into tokens and labels, and
    `_pad` brings them to one length.

    Attributes:
        tokenizer: None if the samples are tokenized already.
        collate: The user's function, which gets the tokenized samples and replaces the padding.
        objective: What the model predicts, if it is a language model.
        pad_id: The token for padding without a tokenizer.
        shifts: Whether the labels are the next tokens, for a model whose own loss does not shift them.
        head_classes: The names of the classes in the order of the model's head, if that of the layout differs.
        model_tokens: The special tokens that the model gets from the tokenizer, for the summary of a run.
    """

    layout: TextLayout
    tokenizer: Any = None
    max_length: int | None = None
    collate: Collate | None = None
    objective: Objective | None = None
    pad_id: int = 0
    shifts: bool = False
    head_classes: tuple[str, ...] = ()
    model_tokens: Mapping[str, Any] = field(default_factory=dict)

    @property
    def classes(self) -> tuple[str, ...]:
        """The names of the classes, in the order of the outputs."""
        return self.head_classes or self.layout.label_names

    @property
    def _has_chats(self) -> bool:
        return self.layout.form == "chat"

    @property
    def num_outputs(self) -> int:
        """The number of classes or of numbers per label; without labels, the size of the vocabulary."""
        return self.layout.num_outputs or (1 if self.tokenizer is None else len(self.tokenizer))

    @property
    def labels_per(self) -> Literal["sample", "position", "nothing"]:
        """What the samples have labels for."""
        return "nothing" if self.layout.num_outputs is None else "position" if self.layout.per_token else "sample"

    def __call__(self, samples: Sequence[Sample]) -> Any:
        with tokenize_serially():
            encoded = list(map(self._encode, samples))
        used = {self.layout.input, self.layout.target, *encoded[0], *(TEMPLATE_ENTRIES if self._has_chats else ())}
        further = [{name: value for name, value in sample.items() if name not in used} for sample in samples]
        if self.collate is not None:
            return self.collate([{**rest, **tokens} for rest, tokens in zip(further, encoded, strict=True)])
        batch = pad_samples(encoded, self.pad_id) if self.tokenizer is None else self._pad(encoded)
        if self.shifts:
            batch[LABELS] = shift_labels(batch[LABELS])
        return pad_samples(further) | batch

    def fit(self, model: nn.Module, source: Source) -> tuple[TextCollator, list[str]]:
        """The collator for a model's kind, context length and padding, and warnings from the first samples of a source.

        Raises:
            ValueError: The model cannot learn from these samples.
        """
        fitted = replace(self._choose_settings(model), head_classes=_find_head_classes(model, self.layout.label_names))
        samples = read_first_samples(source)
        notes = self.warn_vocabulary(model) + fitted._list_assumptions(self.max_length, samples)
        return fitted, notes + fitted._warn_padding(model, samples)

    def _choose_settings(self, model: nn.Module) -> TextCollator:
        transformer, layout = find_transformer(model), self.layout
        config, is_bare = getattr(transformer, "config", None), transformer is unwrap_model(model)
        if self.tokenizer is None:
            return replace(self, pad_id=getattr(config, "pad_token_id", None) or 0)
        objective = find_objective(model) if is_bare or layout.num_outputs is None else None
        if layout.num_outputs is None:
            if objective is None and is_bare:
                raise ValueError(
                    f"the samples have no classes, and {type(transformer).__name__} is not a language model; name "
                    "their labels with target, or use a model such as AutoModelForCausalLM"
                )
            objective = objective or "causal"
        if self._has_chats and objective not in (None, "causal"):
            raise ValueError(f"chats need a causal language model, and {type(transformer).__name__} is not one")
        if objective == "sequence to sequence" and layout.target is None:
            raise ValueError(f'{type(transformer).__name__} needs samples with a "prompt" and a "completion"')
        if objective == "masked" and layout.form == "completion":
            raise ValueError(f'{type(transformer).__name__} predicts masked tokens, and needs samples with a "text"')
        limits = [self.max_length or self.tokenizer.model_max_length, _count_positions(transformer)]
        length = min((limit for limit in limits if limit and 0 < limit < MAX_DECLARED_LENGTH), default=None)
        return replace(self, objective=objective, max_length=length, model_tokens=get_changes(model))

    def adapt_model(self, model: nn.Module) -> None:
        """Gives a model the special tokens of the tokenizer."""
        if self.tokenizer is not None:
            with tokenize_serially():
                align_model(model, self.tokenizer, has_chats=self._has_chats)

    def warn_vocabulary(self, model: nn.Module) -> list[str]:
        """A warning if the tokenizer is not that of the model."""
        if self.tokenizer is None or (transformer := find_transformer(model)) is None:
            return []
        size = getattr(transformer.config.get_text_config(), "vocab_size", None)
        return warn_vocabularies(len(self.tokenizer), size, "use the model's own tokenizer")

    def _list_assumptions(self, requested_length: int | None, samples: Sequence[Sample]) -> list[str]:
        notes: list[str] = []
        layout = self.layout
        if requested_length and self.max_length != requested_length:
            notes.append(
                WarningText(
                    "text-encoding", f"max_length is lowered to {self.max_length}, the number of positions of the model"
                )
            )
        if self.objective in ("causal", "masked") and layout.form in ("text", "words") and layout.target:
            notes.append(
                WarningText(
                    "unused-data",
                    f"a language model learns the texts themselves; {layout.target} is used only by partitions",
                )
            )
        if self.objective == "causal" and (layout.form == "completion" or self._has_chats):
            with tokenize_serially():
                encoded = list(map(self._encode, samples))
            if cut := sum(set(tokens[LABELS]) <= {IGNORE_INDEX} for tokens in encoded):
                notes.append(
                    WarningText(
                        "text-encoding",
                        f"{cut} of the first {len(encoded)} prompts fill all {self.max_length} tokens, so their "
                        "completions are not learned; raise max_length",
                    )
                )
        return notes

    def warn_chats(self, sources: Sequence[Source]) -> list[str]:
        """Warnings about the parts of all chats in some sources that the model does not get."""
        if not self._has_chats:
            return []
        batches = (
            source.samples(indices)
            for source in sources
            if not source.is_remote
            for indices in iter_with_progress(len(source), READ_BATCH_SIZE, "chats")
        )
        chats = ((sample[self.layout.input], sample) for batch in batches for sample in batch)
        with seeded(0, None, "data set"):
            return warn_about_chats(self.tokenizer, chats)

    def _warn_padding(self, model: nn.Module, samples: Sequence[Sample]) -> list[str]:
        """A warning if a padded sample has other outputs than it has alone."""
        if self.collate is not None or any(map(is_lazy, (*model.parameters(), *model.buffers()))):
            return []  # a forward pass would draw the weights of lazy layers
        change = 0.0
        with suppress(Exception), seeded(0, None, "trial"), tokenize_serially():  # the trial of a batch reports errors
            by_length = {len(self._encode(sample)[TOKENS]): sample for sample in samples[:16]}
            lengths = sorted(by_length)[:2]  # the shortest need the least memory
            if len(lengths) == 2:
                change = _measure_padding(model, self([by_length[length] for length in lengths]), lengths[0])
        if not change > PADDING_TOLERANCES[any(p.dtype.itemsize == 2 for p in model.parameters())]:
            return []
        return [
            WarningText(
                "text-encoding",
                f"padding changes the outputs of a text by {change:.1%}, so they depend on the other texts of its "
                "batch; let the model use attention_mask and the tokenizer's pad_token_id",
            )
        ]

    def _encode(self, sample: Sample) -> dict[str, Any]:
        """The tokens and the labels of a sample, as lists."""
        layout = self.layout
        text, label = to_python(sample[layout.input]), to_python(sample.get(layout.target or ""))
        if is_chat(text):
            return self._encode_chat(text, label, sample)
        if layout.form == "completion" and self.objective == "causal":
            prompt, completion = self._split_completion(text, label)
            return self._cut(prompt + completion, [IGNORE_INDEX] * len(prompt) + completion)
        if layout.form == "tokens":
            encoded = self._cut_tokens(sample)
        else:
            encoded = self._tokenize_text(text, sample)
            if self.objective == "causal":
                encoded = self._append_end(text, encoded)
        labels = self._make_labels(encoded, label)
        return dict(encoded) if labels is None else {**encoded, LABELS: labels}

    def _make_labels(self, encoded: Any, label: Any) -> Any:
        """The labels for some tokens. None if there are none, or if masking draws them."""
        layout = self.layout
        if layout.form == "tokens" and layout.per_token:
            return list(map(self._number_label, label[: self.max_length]))
        if self.objective == "sequence to sequence":
            name = layout.label_names[label] if layout.label_names and isinstance(label, int) else str(label)
            return self._tokenize(text_target=name)[TOKENS]
        if self.objective == "causal":
            kept = zip(encoded[TOKENS], encoded.get("attention_mask", [1] * len(encoded[TOKENS])), strict=True)
            return [token if is_real else IGNORE_INDEX for token, is_real in kept]
        if self.objective == "masked" or label is None:
            return None
        if layout.per_token:
            return self._label_first_tokens(encoded.word_ids(), label)
        return self._mark_labels(label) if isinstance(label, list) else self._number_label(label)

    def _tokenize(self, *texts: Any, extra: int = 0, **options: Any) -> Any:
        length = self.max_length and self.max_length + extra
        return self.tokenizer(*texts, truncation=length is not None, max_length=length, **options)

    def _tokenize_plainly(self, text: str) -> list[int]:
        return list(self.tokenizer(text, add_special_tokens=False, verbose=False)[TOKENS])

    def _tokenize_text(self, text: Any, sample: Sample) -> Any:
        """The tokens of a text or of words, with one start token at most."""
        pair = sample.get("text_pair")
        if doubles_start(self.tokenizer, text):
            return {name: values[1:] for name, values in self._tokenize(text, pair, extra=1).items()}
        return self._tokenize(text, pair, is_split_into_words=self.layout.form == "words")

    def _append_end(self, text: Any, encoded: Any) -> Any:
        """Appends the end token, from which a model learns to stop. A text that is cut has not ended."""
        end = list_missing_end(self.tokenizer, text, encoded[TOKENS])
        if not end or len(encoded[TOKENS]) == self.max_length:
            return encoded
        last = {TOKENS: end, "attention_mask": [1]}
        return {name: values + last.get(name, values[-1:] or [0]) for name, values in encoded.items()}

    def _cut_tokens(self, sample: Sample) -> Any:
        """The entries of a tokenized sample that have a value per token."""
        tokens = to_python(sample[TOKENS])
        entries = {name: to_python(sample[name]) for name in ("attention_mask", "token_type_ids") if name in sample}
        entries = {TOKENS: tokens, "attention_mask": [1] * len(tokens)} | entries
        return {name: values[: self.max_length] for name, values in entries.items()}

    def _split_completion(self, prompt: str, completion: str) -> tuple[list[int], list[int]]:
        """The tokens of a prompt, and those of its completion with the end token."""
        start, whole = self._tokenize_open(prompt), self._tokenize_open(prompt + completion)
        # Alone, a completion may gain a leading space. But a token across the boundary would change the prompt.
        is_separable = len(whole) > len(start) and whole[: len(start)] == start
        rest = whole[len(start) :] if is_separable else self._tokenize_plainly(completion)
        return start, rest + list_missing_end(self.tokenizer, completion, rest)

    def _tokenize_open(self, text: str) -> list[int]:
        """The tokens of a text that continues: without an end token that the tokenizer adds."""
        encoded = self.tokenizer(text, return_special_tokens_mask=True, verbose=False)
        has_end = encoded[TOKENS][-1:] == [self.tokenizer.eos_token_id] and encoded["special_tokens_mask"][-1:] == [1]
        return list(encoded[TOKENS][int(doubles_start(self.tokenizer, text)) : -1 if has_end else None])

    def _encode_chat(self, messages: list[Any], label: Any, sample: Sample) -> dict[str, Any]:
        """A language model learns the assistant's turns, and a classifier the label."""
        options = {name: to_python(sample.get(name)) for name in TEMPLATE_ENTRIES}
        tokens, is_learned = encode_chat(self.tokenizer, messages, options, self._turn_end, self.max_length)
        labels = [token if learns else IGNORE_INDEX for token, learns in zip(tokens, is_learned, strict=True)]
        encoded = self._cut(tokens, labels)
        if self.objective is None and label is not None:
            encoded[LABELS] = self._make_labels(encoded, label)
        return encoded

    @cached_property
    def _turn_end(self) -> str | None:
        return find_turn_end(self.tokenizer)

    def _cut(self, tokens: list[int], labels: list[int]) -> dict[str, Any]:
        tokens = tokens[: self.max_length]
        return {TOKENS: tokens, "attention_mask": [1] * len(tokens), LABELS: labels[: self.max_length]}

    def _label_first_tokens(self, words: Sequence[int | None], labels: Sequence[Any]) -> list[int]:
        """The label of each word at its first token."""
        return [
            IGNORE_INDEX if word is None or word == previous else self._number_label(labels[word])
            for previous, word in zip([None, *words], words, strict=False)
        ]

    def _mark_labels(self, labels: Sequence[Any]) -> list[float]:
        """A number per output, from such numbers or from the names of the classes that apply."""
        names = self.classes
        return [float(name in labels) for name in names] if isinstance(labels[0], str) else list(map(float, labels))

    @cached_property
    def _label_numbers(self) -> dict[str, int]:
        return {name: number for number, name in enumerate(self.classes)}

    def _number_label(self, label: Any) -> Any:
        if isinstance(label, str):
            return self._label_numbers[label]
        if self.head_classes and label >= 0:
            return self._label_numbers[self.layout.label_names[int(label)]]
        return int(label) if self.layout.label_names or self.layout.num_outputs != 1 else float(label)

    def _pad(self, encoded: list[dict[str, Any]]) -> dict[str, Tensor]:
        import transformers

        library: Any = transformers
        labels = encoded[0].get(LABELS)
        if labels is None:
            collator = library.DataCollatorForLanguageModeling(self.tokenizer)
        elif isinstance(labels, list) and not any(isinstance(label, float) for label in labels):
            collator = library.DataCollatorForSeq2Seq(self.tokenizer)  # pads any labels per token with -100
        else:
            collator = library.DataCollatorWithPadding(self.tokenizer)
        return dict(collator(encoded))


def read_first_samples(source: Source) -> Sequence[Sample]:
    """The samples that stand for all of a source in checks."""
    with seeded(0, None, "data set"):
        return list(source.samples(range(min(len(source), READ_BATCH_SIZE))))


def _count_positions(transformer: Any) -> int | None:
    """The number of tokens that a model takes at most. RoBERTa numbers its positions from after its padding token."""
    positions: int | None = getattr(getattr(transformer, "config", None), "max_position_embeddings", None)
    embeddings = getattr(getattr(transformer, "base_model", None), "embeddings", None)
    padding: int | None = getattr(getattr(embeddings, "position_embeddings", None), "padding_idx", None)
    return positions if positions is None or padding is None else positions - padding - 1


def _find_head_classes(model: nn.Module, names: tuple[str, ...]) -> tuple[str, ...]:
    """The names in the order of the model's `id2label`, if it has the same ones in another order, in any case."""
    transformer = find_transformer(model)
    if transformer is None or find_objective(model):
        return ()
    published = [str(name).casefold() for _, name in sorted((transformer.config.id2label or {}).items())]
    if sorted(published) != sorted(name.casefold() for name in names):
        return ()
    ordered = tuple(sorted(names, key=lambda name: published.index(name.casefold())))
    return () if ordered == names else ordered


@torch.no_grad()
def _measure_padding(model: nn.Module, batch: dict[str, Tensor], length: int) -> float:
    """The relative change that padding causes in the outputs of the first sample, which has `length` tokens."""
    batch = convert_batch(batch, next(model.parameters()).device, None)
    alone = {name: values[:1] for name, values in batch.items()}
    per_token = [name for name, values in batch.items() if values.shape[:2] == batch[TOKENS].shape]
    alone |= {name: alone[name][:, :length] for name in per_token}
    unpack = Unpacking(model.eval(), batch, (None, LABELS))
    padded, expected = (get_logits(unpack(model, entries)[0])[0].float() for entries in (batch, alone))
    return float((padded[: len(expected)] - expected).norm() / expected.norm())


def pad_samples(samples: Sequence[Sample], pad_id: int = 0) -> dict[str, Tensor]:
    """Stacks the entries that are numeric in all samples. Shorter ones are padded on the right, labels with -100.

    >>> pad_samples([{"input_ids": [5], "labels": [5], "id": "a"}, {"input_ids": [6, 7], "labels": [6, 7], "id": "b"}])
    {'input_ids': tensor([[5, 0],
            [6, 7]]), 'labels': tensor([[   5, -100],
            [   6,    7]])}
    """
    batch = {}
    for name in samples[0]:
        with suppress(KeyError, TypeError, ValueError, RuntimeError):
            values = [torch.as_tensor(convert_value(sample[name])) for sample in samples]
            filler = {TOKENS: pad_id, LABELS: IGNORE_INDEX}.get(name, 0)
            stacked = pad_sequence(values, True, filler) if values[0].dim() else torch.stack(values)
            if isinstance(samples[0][name], list) and stacked.is_floating_point():
                stacked = stacked.float()  # as for single numbers
            batch[name] = stacked.long() if name == LABELS and not stacked.is_floating_point() else stacked
    return batch
