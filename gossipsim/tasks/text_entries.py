"""The entries of samples of texts: finds them by their usual names, and converts chats and instructions.

{"text": "...", "label": "sport"}               a class, a number, or a list; optionally a "text_pair"
{"text": "..."}                                 language modeling
{"prompt": "...", "completion": "..."}          language modeling of the completion; also question and answer, ...
{"messages": [{"role": ..., "content": ...}]}   a chat; also ShareGPT's conversations, or a prompt and a completion
{"instruction": ..., "input": ..., "output": ...}   Alpaca's instructions
{"text": ["a", "b"], "label": ["O", "LOC"]}     a class per word
{"input_ids": [5, 6, 7], "labels": ...}         already tokenized

Chats follow the conventions of TRL (trl/data_utils.py).
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from gossipsim.data.samples import TARGET_NAMES
from gossipsim.utils.files.cells import parse_number
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.text import did_you_mean

TOKENS = "input_ids"
MESSAGES = "messages"

LABEL_NAMES = ("labels", *TARGET_NAMES, "ner_tags", "tags")
CHAT_NAMES = (MESSAGES, "conversations", "conversation")
_ANSWER_NAMES = ("completion", "response", "answer", "output", "solution")
_TEXT_NAMES = (TOKENS, "prompt", "text", "sentence", "tokens")
_PROMPT_NAMES = ("instruction", "question", "query", "problem", "input")
_CONTEXT_NAMES = ("input", "context")
_SYSTEM_NAMES = ("system", "system_prompt")
_OTHER_LABEL_NAMES = ("category", "sentiment", "intent", "topic", "emotion", "rating", "score", "stars")
_OTHER_ANSWER_NAMES = ("answers", "responses", "completions", "chosen", "summary", "translation")

_ID = re.compile(r"(.*[\W_])?(?i:id|uuid|idx|index|url)|.*[a-z]I[dD]|")
_ROLES = {"human": "user", "gpt": "assistant", "observation": "tool", "function_call": "assistant"}

Sample = Mapping[str, Any]


@dataclass(frozen=True)
class TextEntries:
    """The entries that a task reads from its samples.

    Attributes:
        target: The label or the answer; None without one.
        context: The entry that is appended to an instruction.
        system: The entry with the system prompt of a chat or an instruction.
        is_guess: Whether the input has neither a usual name nor one from the user.
    """

    form: Literal["text", "words", "completion", "tokens", "chat", "instruction"]
    input: str
    target: str | None = None
    context: str | None = None
    system: str | None = None
    is_guess: bool = False

    @property
    def has_labels(self) -> bool:
        """Whether the target is a label, and not an answer."""
        return self.target is not None and self.form in ("text", "words", "tokens")

    @property
    def inputs(self) -> list[str]:
        """All entries that make up the input."""
        return [name for name in (self.system, self.input, self.context) if name is not None]


def to_python(value: Any) -> Any:
    """A tensor, an array or a tuple as a list or a number."""
    if hasattr(value, "tolist"):
        return value.tolist()
    return list(value) if isinstance(value, tuple) else value


def find_entry(sample: Collection[str], requested: str | int | None, usual: Sequence[str]) -> str | None:
    """The requested entry, or else the first with a usual name, in any letter case."""
    if requested is not None:
        return str(requested)
    by_lower_case = {str(name).lower(): name for name in sample}
    return next((by_lower_case[name] for name in usual if name in by_lower_case), None)


def is_answer_name(name: object) -> bool:
    """Whether an entry of this name usually holds what a language model writes."""
    return str(name).lower() in (*_ANSWER_NAMES, *_OTHER_ANSWER_NAMES)


def has_messages(value: object) -> bool:
    """Whether a value is a list of messages with role and content, or with ShareGPT's from and value."""
    turns = to_python(value)
    if not isinstance(turns, list) or not turns:
        return False
    return all(isinstance(turn, Mapping) and ("role" in turn or {"from", "value"} <= turn.keys()) for turn in turns)


def find_entries(sample: object, input_name: str | None, target_name: str | int | None) -> TextEntries:
    """The entries of all samples, from one of them and the names that the user has given.

    Raises:
        ValueError: No entry is known to be the input, or a named one does not exist.
    """
    if not isinstance(sample, Mapping):
        raise ValueError(
            f'train has samples of the type {type(sample).__name__}; a tokenizer needs dicts with "text" and "label", '
            'with "prompt" and "completion", or with "messages"'
        )
    keys = list(map(str, sample))
    for param, name in {"input": input_name, "target": target_name}.items():
        if name is not None and name not in sample:
            raise ValueError(f"{param}={name!r}: the samples have {', '.join(keys)}{did_you_mean(str(name), keys)}")
    label = find_entry(sample, target_name, LABEL_NAMES)
    name = input_name or _find_input(sample, label)
    if name is None:
        return TextEntries("text", _find_remaining_entry(sample, label), label, is_guess=True)
    if name == TOKENS:
        return TextEntries("tokens", name, label)
    answer = _find_answer(sample, name, label, target_name)
    system = find_entry(sample, None, _SYSTEM_NAMES)
    if has_messages(sample[name]) or (answer is not None and has_messages(sample[answer])):
        if answer is None and target_name is not None:
            raise ValueError(f"target={target_name!r}: chats train a language model, which has no labels; remove it")
        return TextEntries("chat", name, answer, system=system)
    if answer is None:
        return TextEntries("words" if isinstance(to_python(sample[name]), list) else "text", name, label)
    # A "completion" continues its input as it is written, whatever that is called.
    if name.lower() == "instruction" and answer.lower() != "completion":
        return TextEntries("instruction", name, answer, find_entry(sample, None, _CONTEXT_NAMES), system)
    return TextEntries("completion", name, answer)


def _find_input(sample: Sample, label: str | None) -> str | None:
    name = find_entry(sample, None, _TEXT_NAMES)
    chat = find_entry([key for key in sample if has_messages(sample[key])], None, CHAT_NAMES)
    # Chats often repeat their first message as "prompt".
    is_lone_prompt = str(name).lower() == "prompt" and not (label or find_entry(sample, None, ["completion"]))
    if chat is not None and (name is None or is_lone_prompt):
        return chat
    if name is None and (label or find_entry(sample, None, _ANSWER_NAMES)):
        return find_entry([key for key in sample if key != label and _holds_text(sample[key])], None, _PROMPT_NAMES)
    return name


def _find_answer(sample: Sample, name: str, label: str | None, target_name: str | int | None) -> str | None:
    """The entry that a language model learns to write after the input `name`."""
    if target_name is not None:
        is_answer = str(target_name).lower() == "completion" or has_messages(sample[str(target_name)])
        is_alpaca = name.lower() == "instruction" and str(target_name).lower() in ("output", "response")
        return str(target_name) if is_answer or is_alpaca else None
    others = [key for key in sample if key != name]
    if completion := find_entry(others, None, ["completion"]):
        return completion
    # A "text" is complete in itself, and so is a "prompt" that was rendered from an instruction and its output.
    is_rendered = name.lower() == "prompt" and find_entry(sample, None, ["instruction"]) is not None
    if label is not None or is_rendered or name.lower() not in ("prompt", *_PROMPT_NAMES):
        return None
    return find_entry(others, None, _ANSWER_NAMES)


def _find_remaining_entry(sample: Sample, label: str | None) -> str:
    """The only text entry besides the label, which must be the input unless its name marks it as an ID."""
    texts = [key for key, value in sample.items() if key != label and _holds_text(value)]
    if len(texts) == 1 and isinstance(sample[texts[0]], str) and not _ID.fullmatch(str(texts[0])):
        return texts[0]
    raise ValueError(
        f'train has samples with {", ".join(map(str, sample))}; call the text "text", or name it with input, and '
        "its label or answer with target"
    )


def _holds_text(value: object) -> bool:
    value = to_python(value)
    if isinstance(value, list):
        return any(isinstance(part, str | list | Mapping) for part in value)
    return isinstance(value, str) and parse_number(value) is None


def warn_unused_entries(entries: TextEntries, sample: Sample, recurring: Collection[str]) -> list[str]:
    """A warning for each unused entry that seems to hold labels, answers or messages.

    Args:
        recurring: The entries that have few distinct values, as labels do.
    """
    warnings: list[str] = []
    if entries.is_guess:
        warnings.append(
            WarningText(
                "data-reading",
                f"no entry has a usual name, so the texts are in {entries.input}; input={entries.input!r} says so",
            )
        )
    is_plain_text = entries.target is None and entries.form in ("text", "words")
    for name in sample:
        if name in (*entries.inputs, entries.target) or _ID.fullmatch(str(name)):
            continue
        usual = str(name).lower()
        if has_messages(sample[name]):
            warnings.append(
                WarningText(
                    "unused-data", f"{name} holds messages, but is not used; to learn them, pass input={name!r}"
                )
            )
        elif is_answer_name(name):
            warnings.append(
                WarningText(
                    "unused-data", f"{name} seems to hold answers, but is not used; to learn them, pass target={name!r}"
                )
            )
        elif is_plain_text and (name in recurring or usual in _OTHER_LABEL_NAMES):
            warnings.append(
                WarningText(
                    "unused-data", f"{name} seems to hold labels, but is not used; to learn them, pass target={name!r}"
                )
            )
        elif usual in LABEL_NAMES and not entries.has_labels:
            warnings.append(
                WarningText(
                    "unused-data",
                    f"{name} holds labels, but is not used; to learn them, pass input and target={name!r}",
                )
            )
        elif usual in ("text", "context", "passage", "history", *_PROMPT_NAMES, *_SYSTEM_NAMES):
            warnings.append(
                WarningText(
                    "unused-data", f"{name} is not used; the model gets only {entries.input}, which input selects"
                )
            )
    return warnings


def list_messages(entries: TextEntries, sample: Sample) -> list[dict[str, Any]]:
    """A chat or an instruction as messages with role and content."""
    if entries.form == "instruction":
        parts = filter(None, [sample[entries.input], sample.get(entries.context or "")])
        messages = [{"role": "user", "content": "\n\n".join(map(str, parts))}]
    else:
        messages = _convert_turns(sample[entries.input], "user")
    system = sample.get(entries.system or "")
    if system and messages[0]["role"] != "system":
        messages.insert(0, {"role": "system", "content": system})
    if entries.target is None:
        return messages
    # Only the completion is learned, even if the prompt has earlier answers. OpenAI's files mark those in this way.
    prompt: list[dict[str, Any]] = [turn | {"weight": 0} if turn["role"] == "assistant" else turn for turn in messages]
    return prompt + _convert_turns(sample[entries.target], "assistant")


def format_instruction(entries: TextEntries, sample: Sample) -> str:
    """The prompt of an instruction for a tokenizer without a chat template, with the headings of Alpaca."""
    sections = {"### Instruction:\n": sample[entries.input], "### Input:\n": sample.get(entries.context or "")}
    parts = [sample.get(entries.system or ""), *(f"{heading}{text}" for heading, text in sections.items() if text)]
    return "\n\n".join([*filter(None, parts), "### Response:\n"])


def _convert_turns(value: object, role: str) -> list[dict[str, Any]]:
    """Messages with role and content. A single text becomes a message of `role`."""
    turns = to_python(value)
    if not isinstance(turns, list):
        return [{"role": role, "content": str(turns)}]
    messages = []
    for turn in turns:
        # Parquet gives each message the keys of all others, and templates test whether a key exists.
        renamed = {{"from": "role", "value": "content"}.get(key, key): part for key, part in turn.items()}
        message = {key: to_python(part) for key, part in renamed.items() if part is not None}
        messages.append({"content": ""} | message | {"role": _ROLES.get(renamed["role"], renamed["role"])})
    return messages
