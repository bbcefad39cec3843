"""Files of texts train the job that they were made for, in every format."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

import gossipsim as gs
from gossipsim.tasks import DatasetTask, text_samples
from tests.pretrained.tiny_models import build_bert, build_gpt, build_tokenizer, draw_texts

CHAT = [{"role": "user", "content": "red\n\ncat"}, {"role": "assistant", "content": "sleeps"}]
SHAREGPT = [{"from": "human", "value": "red\n\ncat"}, {"from": "gpt", "value": "sleeps"}]
ALPACA = {"instruction": "red", "input": "cat", "output": "sleeps"}


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def save_in_all_forms(labels: list[Any]) -> list[Any]:
    import datasets
    import pandas as pd

    frame = pd.DataFrame({"text": draw_texts()[: len(labels)], "label": labels})
    frame.to_csv("pandas.csv")
    frame.to_json("texts.jsonl", orient="records", lines=True)
    frame.to_parquet("texts.parquet")
    options: dict[str, Any] = {"sep": ";", "decimal": ",", "float_format": "%g", "lineterminator": "\r\n"}
    Path("excel.csv").write_bytes(f"\ufeffsep=;\r\n{frame.to_csv(index=False, **options)};\r\n".encode())
    frame.set_axis(range(1, len(frame) + 1)).to_csv("r.csv", index_label=False, **options)
    files = ["pandas.csv", "texts.jsonl", "texts.parquet", "excel.csv", "r.csv"]
    return [*files, frame, datasets.Dataset.from_pandas(frame)]


def read_first_sample(task: DatasetTask) -> Any:
    return task.sources["train"][0].samples([0])[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("labels", "expected", "job"),
    [
        ([0.0, 2.0, 1.0], [0, 2, 1], "classifier: text -> label, 3 classes (0 to 2)"),
        ([1, -1, 0], [2, 0, 1], "classifier: text -> label, 3 classes (-1, 0, 1)"),
        ([0.5, 2.0, -1.25], [0.5, 2.0, -1.25], "regression: text -> label"),
        (["NA", "EU", "NA"], [1, 0, 1], "classifier: text -> label, 2 classes (EU, NA)"),
        (
            [["b"], [], ["a", "b"]],
            [[0.0, 1.0], [0.0, 0.0], [1.0, 1.0]],
            "multi-label classifier: text -> label, 2 classes (a, b)",
        ),
        (
            [[1], [], [0, 1]],
            [[0.0, 1.0], [0.0, 0.0], [1.0, 1.0]],
            "multi-label classifier: text -> label, 2 classes (0 to 1)",
        ),
    ],
)
def test_labels_mean_the_same_in_all_forms(labels: list[Any], expected: list[Any], job: str) -> None:
    for data in save_in_all_forms(labels):
        task = DatasetTask(data, tokenizer=build_tokenizer())
        batch = task.load(torch.arange(3), torch.device("cpu"))
        assert (repr(batch["labels"].tolist()), task.job) == (repr(expected), job), data


@pytest.mark.slow
def test_all_forms_give_the_same_run(capsys: pytest.CaptureFixture[str]) -> None:
    model, hashes = build_bert(), set()
    for data in save_in_all_forms([1.0, -1.0, 0.0, 1.0]):
        (run,) = gs.train(
            model, data, tokenizer=build_tokenizer(), nodes=2, steps=1, batch_size=2, eval_every=None
        ).runs
        hashes.add(run.summary["params_sha256"])
        assert "".join(capsys.readouterr()).count("classifier: text -> label, 3 classes (-1, 0, 1)\n") == 1
    assert len(hashes) == 1


def test_whole_floats_are_quantities_for_one_output_or_an_own_loss() -> None:
    samples = [{"text": "cat", "label": label} for label in (-1.0, 3.0)]
    task = DatasetTask(samples, tokenizer=build_tokenizer())
    fitted = task.for_model(build_bert(num_labels=1), task.train.tensors)
    asked = DatasetTask(samples, tokenizer=build_tokenizer(), num_classes=1)
    for other in (fitted, asked, DatasetTask(samples, tokenizer=build_tokenizer(), loss=torch.nn.MSELoss())):
        assert (other.job, other.assumptions) == ("regression: text -> label", ())
        assert other.train.tensors[1].tolist() == [-1.0, 3.0]
        assert other.load(torch.arange(2), torch.device("cpu"))["labels"].tolist() == [-1.0, 3.0]


@pytest.mark.parametrize(
    "sample",
    [
        {"messages": CHAT, "prompt": "red"},
        {"id": "chat_1", "conversations": SHAREGPT, "tools": "[]"},
        {"prompt": CHAT[:1], "completion": CHAT[1:]},
        {"messages": [turn | {"tool_calls": None} for turn in CHAT]},
        ALPACA,
        {"instruction": "red", "context": "cat", "response": "sleeps"},
    ],
)
def test_chats_and_instructions_become_messages(sample: dict[str, Any]) -> None:
    tokenizer = build_tokenizer()
    tokenizer.chat_template = "{% for m in messages %}{{ m.content }} {% endfor %}"
    task = DatasetTask([sample], tokenizer=tokenizer)
    assert (read_first_sample(task)["messages"], task.assumptions) == (CHAT, ())


def test_recurring_answers_are_classes_or_completions_by_the_model() -> None:
    samples = [{"prompt": "red", "response": answer} for answer in ("cat", "dog", "here") * 2]
    task, default = (DatasetTask(samples, target=target, tokenizer=build_tokenizer()) for target in ("response", None))
    assert (
        task.for_model(build_bert(), task.train.tensors).job
        == "classifier: prompt -> response, 3 classes (cat, dog, here)"
    )
    named, unnamed = (other.for_model(build_gpt(), other.train.tensors) for other in (task, default))
    assert named.job == "causal language model: prompt -> response"
    assert torch.equal(*(other.load(torch.arange(3), torch.device("cpu"))["labels"] for other in (named, unnamed)))


@pytest.mark.slow
def test_scores_per_node_give_the_same_bits_in_two_processes() -> None:
    Path("site_0.csv").write_text("text;label\ncat;1\nred dog;2\n")
    Path("site_1.csv").write_text("text;label\ndog;0,5\nred cat;3\n")
    options: dict[str, Any] = {"tokenizer": build_tokenizer(), "nodes": 2, "steps": 2, "batch_size": 2, "new": True}
    model = build_bert(num_labels=1)
    one, two = (gs.train(model, "site_{node}.csv", processes=count, **options).runs[0] for count in (1, 2))
    assert (one.history, one.summary["params_sha256"]) == (two.history, two.summary["params_sha256"])


def test_instructions_get_headings_without_a_chat_template() -> None:
    sample = read_first_sample(DatasetTask([ALPACA], tokenizer=build_tokenizer()))
    assert sample["instruction"] == "### Instruction:\nred\n\n### Input:\ncat\n\n### Response:\n"


@pytest.mark.parametrize(
    ("sample", "job", "advice"),
    [
        ({"prompt": "red", "response": "cat"}, "causal language model: prompt -> response", {}),
        ({"question": "red", "answer": 4}, "causal language model: question -> answer", {}),
        ({"text": "red", "category": "a"}, "causal language model: text", {"target": "category"}),
        ({"text": "red", "summary": "a"}, "causal language model: text", {"target": "summary"}),
        ({"text": "red", "messages": CHAT}, "causal language model: text", {"input": "messages"}),
        ({"review": "red", "label": 1}, "classifier: review -> label, 2 classes (0 to 1)", {"input": "review"}),
    ],
)
def test_warnings_name_the_argument_that_settles_them(sample: Any, job: str, advice: dict[str, Any]) -> None:
    task = DatasetTask([sample], tokenizer=build_tokenizer())
    assert task.job == job
    for warning, (param, name) in zip(task.assumptions, advice.items(), strict=True):
        assert f"{param}={name!r}" in warning
    settled = DatasetTask([sample], tokenizer=build_tokenizer(), **advice)
    assert all(name in str(settled.job) for name in advice.values())


@pytest.mark.parametrize(
    ("last", "message"),
    [
        (
            '{"text": "a", "more": ' + "[" * 5000 + "]" * 5000 + "}",
            "texts.json:2: lists and objects are nested over 100",
        ),
        (json.dumps({"text": "[" * 201}), r"201 characters \(the limit is 200\) in sample 2 of 2 \(texts.json:2\)"),
    ],
    ids=["nesting", "size"],
)
@pytest.mark.parametrize("form", ["{}\n{}\n", "[{},\n{}]"])
def test_limits_name_file_and_line(last: str, message: str, form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text_samples, "MAX_TEXT_LENGTH", 200)
    Path("texts.json").write_text(form.format('{"text": "a"}', last))
    with pytest.raises(ValueError, match=message):
        DatasetTask("texts.json", tokenizer=build_tokenizer())
