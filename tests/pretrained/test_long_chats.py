"""Chats are encoded in linear time, and what the template leaves out is counted."""

import json
import re
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from gossipsim.tasks import DatasetTask
from gossipsim.tasks.chats import encode_chat, find_turn_end
from tests.pretrained.chats import LAST_ANSWER, MARKED, build_byte_tokenizer, fit
from tests.pretrained.tiny_models import build_gpt

TURNS = {
    "plain": "{{ m.content }}<eot>",
    "marked": MARKED.replace("TURN", "{{ m.content }}<eot>"),
    "last thought": "{{ 'hm' if " + LAST_ANSWER + " }}{{ m.content }}<eot>",
    "moving system message": "{{ 's' if m.role == 'user' and loop.revindex < 3 }}{{ m.content }}<eot>",
    "numbered": "{{ loop.index if m.role == 'user' }}{{ m.content }}<eot>",
}
QUESTION = {"role": "user", "content": "?"}
CALL = {"name": "weather", "arguments": {"city": "Oslo"}}


def build_chat(answers: int) -> list[dict[str, str]]:
    return [{"role": role, "content": f"{role} é {k}"} for k in range(answers) for role in ("user", "assistant")]


@pytest.mark.parametrize("max_length", [None, 45, 130])
@pytest.mark.parametrize("name", TURNS)
def test_long_chat_has_the_labels_of_its_answers(name: str, max_length: int | None) -> None:
    tokenizer, chat = build_byte_tokenizer(TURNS[name]), build_chat(60)
    tokens, is_learned = encode_chat(tokenizer, chat, {}, find_turn_end(tokenizer), max_length)
    whole = tokenizer.apply_chat_template(chat, return_dict=True)["input_ids"]
    prompt = tokenizer("[assistant]", add_special_tokens=False)["input_ids"]
    expected, is_answer = [], False
    for position, token in enumerate(whole):
        is_answer |= whole[:position][-len(prompt) :] == prompt
        expected.append(is_answer)
        is_answer &= token != tokenizer.convert_tokens_to_ids("<eot>")
    assert (tokens, is_learned) == (whole[:max_length], expected[:max_length])


def measure_work(turn: str, answers: int, max_length: int | None) -> tuple[int, int]:
    """The messages that are rendered, and the characters that are tokenized."""
    tokenizer = build_byte_tokenizer(turn)
    cls = type(tokenizer)
    with (
        mock.patch.object(cls, "apply_chat_template", autospec=True, side_effect=cls.apply_chat_template) as render,
        mock.patch.object(cls, "__call__", autospec=True, side_effect=cls.__call__) as tokenize,
    ):
        encode_chat(tokenizer, build_chat(answers), {}, "<eot>", max_length)
    messages, characters = (sum(len(call.args[1]) for call in spy.call_args_list) for spy in (render, tokenize))
    return messages, characters


@pytest.mark.parametrize("name", [name for name in TURNS if name != "numbered"])
def test_work_is_linear_and_tokenizing_stops_at_the_cut(name: str) -> None:
    short, long = (measure_work(TURNS[name], answers, None) for answers in (20, 80))
    assert long[0] < 5 * short[0]
    assert long[1] < 5 * short[1]
    assert measure_work(TURNS[name], 80, 64)[1] == measure_work(TURNS[name], 320, 64)[1]


def list_warnings(turn: str, last_sample: dict[str, Any]) -> str:
    """The warnings about 300 plain chats and two others, which the checks of the first samples do not see."""
    tokenizer = build_byte_tokenizer(turn)
    samples = [{"messages": build_chat(1)}] * 300 + [last_sample] * 2
    return " ".join(fit(build_gpt(vocab_size=len(tokenizer)), samples, tokenizer).assumptions)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "tools", "expected"),
    [
        (
            {"function_call": CALL},
            None,
            "the function_call of 2 messages of the assistant.* 2 of 302 answers are empty",
        ),
        ({"content": "a", "tool_calls": [CALL]}, None, "leaves out the tool_calls of 2 messages of the assistant;"),
        ({"content": " "}, None, "2 of 302 answers are empty"),
        ({"content": "a"}, json.dumps([CALL]), "leaves out the tools of 2 chats;"),
    ],
)
def test_what_the_template_leaves_out_is_counted(answer: dict[str, Any], tools: str | None, expected: str) -> None:
    sample = {"messages": [QUESTION, {"role": "assistant", **answer}], "tools": tools}
    assert re.search(expected, list_warnings(TURNS["plain"], sample))


@pytest.mark.slow
def test_calls_that_the_template_writes_get_no_warning() -> None:
    sample = {"messages": [QUESTION, {"role": "assistant", "tool_calls": [CALL]}]}
    told = list_warnings("{{ m.content }}{{ m.tool_calls | tojson if m.tool_calls }}<eot>", sample)
    assert not re.search("leaves out|empty|special token", told)


@pytest.mark.slow
def test_template_without_text_and_end_token_is_reported() -> None:
    told = list_warnings("{{ m.content if m.role == 'user' }};", {"messages": build_chat(1)})
    assert "302 of 302 answers are empty" in told
    assert "without a special token (all 302)" in told


@pytest.mark.parametrize("depth", [101, 100_000])
def test_deep_nesting_in_a_string_is_refused(depth: int, tmp_path: Path) -> None:
    nested, tokenizer = "[" * depth + "]" * depth, build_byte_tokenizer()
    with pytest.raises(ValueError, match=r"^tools:.* nested over 100 deep"):
        encode_chat(tokenizer, build_chat(1), {"tools": nested}, None)
    (tmp_path / "chats.csv").write_text(f"messages\n{nested}\n")
    with pytest.raises(ValueError, match=r"the cell \[\[.* nested over 100 deep"):
        DatasetTask(str(tmp_path / "chats.csv"), tokenizer=tokenizer)
