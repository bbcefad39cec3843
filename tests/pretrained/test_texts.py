"""Texts with `tokenizer=`: reported numbers equal those of the library's model on each text alone, without padding."""

from __future__ import annotations

import csv
import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossipsim as gs
from gossipsim.spec.config import ConfigError
from gossipsim.tasks import DatasetTask, TextTask
from gossipsim.utils.files.records import read_records
from tests.pretrained.tiny_models import (
    TOPICS,
    VOCABULARY,
    build_bert,
    build_gpt,
    build_t5,
    build_tokenizer,
    draw_labeled_texts,
    draw_prompts,
    draw_texts,
    measure_one_by_one,
)

BERT, GPT = build_tokenizer(), build_tokenizer(marks_ends=False)
NAMES = sorted(TOPICS)


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def train(model: Any, data: Any, tokenizer: Any, **options: Any) -> Any:
    usual = {"test": data, "nodes": 1, "steps": 1, "batch_size": 4}
    (run,) = gs.train(model, data, tokenizer=tokenizer, **usual | options).runs
    assert run.status == "complete", run.error
    return run


def check_start(run: Any, expected: tuple[float, float]) -> None:
    first = run.history[0]
    assert (first["test_loss"], first["test_accuracy"]) == pytest.approx(expected, abs=1e-5)
    assert first["train_loss"] == pytest.approx(expected[0], abs=1e-5)


def encode_labeled(tokenizer: Any, samples: list[dict[str, Any]], **options: Any) -> list[dict[str, Any]]:
    return [{**tokenizer(s["text"], **options), "labels": NAMES.index(s["label"])} for s in samples]


def write_csv(path: str, samples: list[dict[str, Any]]) -> None:
    with open(path, "w", newline="") as file:
        writer = csv.DictWriter(file, list(samples[0]))
        writer.writeheader()
        writer.writerows(samples)


@pytest.mark.slow
def test_configuration_classifies_texts_of_a_csv_file() -> None:
    samples, model = draw_labeled_texts(), build_bert()
    write_csv("texts.csv", samples)
    model.save_pretrained("bert")
    build_tokenizer().save_pretrained("bert")
    params = {"train": "./texts.csv", "test": "./texts.csv", "tokenizer": "bert", "max_length": 6}
    config = {
        "name": "texts",
        "tasks": [
            {
                "task": {"class": "gossipsim.tasks.DatasetTask", "params": params},
                "models": [{"class": "gossipsim.models.Pretrained", "params": {"name": "bert"}}],
                "optimizers": [{"class": "torch.optim.SGD", "params": {"lr": 0.1}}],
            }
        ],
        "trainer": {"class": "gossipsim.trainers.SupervisedTrainer", "params": {"steps": 1, "batch_size": 4}},
        "network": {"nodes": 2},
    }
    (run,) = gs.run(config, report=False).runs
    expected = measure_one_by_one(model, encode_labeled(build_tokenizer(), samples, truncation=True, max_length=6))
    assert (run.history[0]["test_loss"], run.history[0]["test_accuracy"]) == pytest.approx(expected, abs=1e-5)
    assert {"./texts.csv", "bert/tokenizer.json"} <= json.loads((run.directory / "run.json").read_text())[
        "files"
    ].keys()


@pytest.mark.parametrize("form", ["csv", "jsonl", "json", "parquet", "frame", "columns", "pair", "hugging face"])
def test_every_form_of_data_gives_the_same_batch(form: str) -> None:
    import datasets
    import pandas as pd

    samples = draw_labeled_texts()
    frame = pd.DataFrame(samples)
    write_csv("csv", samples)
    Path("jsonl").write_text("".join(json.dumps(sample) + "\n" for sample in samples))
    Path("json").write_text(json.dumps(samples, indent=1))
    frame.to_parquet("parquet")
    objects = {
        "frame": frame,
        "columns": frame.to_dict("list"),
        "pair": (list(frame.text), list(frame.label)),
        "hugging face": datasets.Dataset.from_list(samples).class_encode_column("label"),
    }
    task = DatasetTask(objects.get(form, form), tokenizer=BERT)
    batch, expected = task.load(torch.arange(3), torch.device("cpu")), BERT(list(frame.text[:3]), padding=True)
    assert {name: values.tolist() for name, values in batch.items()} == {**expected, "labels": [2, 0, 1]}
    assert (task.label_names, task.num_classes, len(task.tokenizer)) == (tuple(NAMES), 3, len(VOCABULARY))


def test_cells_are_read_as_written() -> None:
    samples = [{"text": text, "label": str(k)} for k, text in enumerate(['a, "b"\nc', "# tag", "NA", "12"], 8)]
    write_csv("texts.csv", samples)
    assert read_records("texts.csv") == samples
    assert DatasetTask("texts.csv", tokenizer=BERT).train.tensors[1].tolist() == [8, 9, 10, 11]
    Path("texts.tsv").write_text('text\tlabel\n"open, it\t1\nb\t0\n')
    assert read_records("texts.tsv")[0] == {"text": '"open, it', "label": "1"}


@pytest.mark.slow
def test_causal_model_learns_texts() -> None:
    texts = draw_texts()
    run = train(build_gpt(), texts, GPT)
    ended = [GPT(f"{text} [END]").input_ids for text in texts]
    check_start(run, measure_one_by_one(build_gpt(), [{"input_ids": t, "labels": t} for t in ended], shifts=True))
    assert all(row["test_perplexity"] == pytest.approx(math.exp(row["test_loss"])) for row in run.history)
    assert GPT.pad_token is None
    assert run.summary["warnings"] == []


@pytest.mark.slow
def test_prompts_are_not_in_the_loss() -> None:
    samples, encoded = draw_prompts(), []
    for sample in samples:
        prompt, completion = GPT(sample["prompt"]).input_ids, [*GPT(sample["completion"]).input_ids, GPT.eos_token_id]
        encoded.append({"input_ids": (prompt + completion)[:7], "labels": ([-100] * len(prompt) + completion)[:7]})
    run = train(build_gpt(), samples, GPT, max_length=7, batch_size=1, steps=10, eval_every=10)
    check_start(run, measure_one_by_one(build_gpt(), encoded, shifts=True))
    assert "of the first 10 prompts fill all 7 tokens" in run.summary["warnings"][0]


@pytest.mark.slow
def test_sequence_to_sequence_model_learns_completions() -> None:
    samples = draw_prompts()
    encoded = [{"input_ids": BERT(s["prompt"]).input_ids, "labels": BERT(s["completion"]).input_ids} for s in samples]
    check_start(train(build_t5(), samples, BERT), measure_one_by_one(build_t5(), encoded))


@pytest.mark.slow
def test_words_are_classified_at_their_first_token() -> None:
    samples = [
        {"text": ["cats", "sleeps"], "label": ["news", "art"]},
        {"text": ["red", "dogs", "here"], "label": ["sport", "news", "art"]},
    ]
    labels = [[-100, 1, -100, 0, -100], [-100, 2, 1, -100, 0, -100]]
    encoded = [{**BERT(" ".join(s["text"])), "labels": tags} for s, tags in zip(samples, labels, strict=True)]
    model = build_bert("ForTokenClassification")
    check_start(train(model, samples, BERT), measure_one_by_one(model, encoded))


@pytest.mark.slow
def test_masked_model_is_evaluated_on_fixed_masks() -> None:
    run = train(build_bert("ForMaskedLM"), draw_texts(), BERT, lr=0.0, steps=3, batch_size=1)
    assert len({row["test_loss"] for row in run.history}) == 1
    assert 1 < run.history[0]["test_loss"] < 10


@pytest.mark.slow
def test_classifier_without_a_padding_token_reads_the_last_token() -> None:
    samples, model = draw_labeled_texts(), build_gpt("ForSequenceClassification")
    check_start(train(model, samples, GPT), measure_one_by_one(model, encode_labeled(GPT, samples)))


@pytest.mark.slow
def test_metrics_of_classes_cover_the_whole_set() -> None:
    from sklearn.metrics import f1_score, roc_auc_score
    from torchmetrics.classification import MulticlassAUROC

    def compute_f1(logits: Tensor, labels: Tensor) -> float:
        return float(f1_score(labels, logits.argmax(1), average="macro"))

    samples, model = draw_labeled_texts(), build_bert().eval()
    logits = model(**BERT([s["text"] for s in samples], padding=True, return_tensors="pt")).logits.detach()
    labels = torch.tensor([NAMES.index(s["label"]) for s in samples])
    first = train(model, samples, BERT, metrics={"f1": compute_f1, "auroc": MulticlassAUROC(3)}).history[0]
    assert first["test_f1"] == pytest.approx(compute_f1(logits, labels))
    assert first["test_auroc"] == pytest.approx(roc_auc_score(labels, logits.softmax(1), multi_class="ovr"))


@pytest.mark.slow
def test_rmse_of_scores_is_the_root_of_the_loss() -> None:
    samples = [{"text": text, "label": k / 2} for k, text in enumerate(draw_texts())]
    first = train(build_bert(num_labels=1), samples, BERT).history[0]
    assert first["test_rmse"] == pytest.approx(math.sqrt(first["test_loss"]))


class Bigram(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(len(VOCABULARY), len(VOCABULARY))

    def forward(self, tokens: Tensor) -> Any:
        return self.table(tokens)


class ScoredBigram(Bigram):
    """Has its own loss, which does not shift."""

    def forward(self, input_ids: Tensor, labels: Tensor) -> Any:
        logits = self.table(input_ids)
        return nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten()), logits


@pytest.mark.slow
@pytest.mark.parametrize("cls", [Bigram, ScoredBigram])
def test_own_models_predict_the_next_token(cls: type[Bigram]) -> None:
    model, tokens = cls(), [torch.tensor(GPT(f"{text} [END]").input_ids) for text in draw_texts()]
    logits, following = torch.cat([model.table(t[:-1]) for t in tokens]), torch.cat([t[1:] for t in tokens])
    expected = nn.functional.cross_entropy(logits, following).item(), (logits.argmax(1) == following).double().mean()
    check_start(train(model, draw_texts(), GPT), (expected[0], float(expected[1])))


@pytest.mark.slow
def test_different_vocabularies_are_reported() -> None:
    (warning,) = train(build_gpt(vocab_size=50), draw_texts(), GPT).summary["warnings"]
    assert "vocabulary of 18 tokens, but the model has 50" in warning
    with pytest.raises(ConfigError, match="vocabulary of 18 tokens, but the model has 6"):
        train(build_gpt(vocab_size=6), draw_texts(), GPT)
    Path("text.txt").write_text("Eight nodes on a ring. " * 4)
    (run,) = gs.train(build_gpt(vocab_size=300), TextTask("text.txt", context=4), nodes=1, steps=1).runs
    assert "vocabulary of 256 tokens, but the model has 300" in run.summary["warnings"][0]


def test_text_task_takes_the_tokenizer_of_a_model() -> None:
    build_tokenizer().save_pretrained("bert")
    Path("text.txt").write_text("red cat sleeps here now")
    task = TextTask("text.txt", context=4, tokens="bert", test=0.0)
    assert [VOCABULARY[token] for token in task.train.tensors[1][0]] == ["cat", "sleeps", "here", "now"]


@pytest.mark.parametrize(
    ("content", "params", "message"),
    [
        ("text,label\na,x\nb, c,y\n", {}, "texts.csv:3: 3 cells for 2 columns"),
        ("text,label\na,x\nb,\n", {}, "train has no label in sample 2 of 2"),
        ("text,label\n", {}, "train has a data set without samples"),
        ("title,body,label\na,b,x\n", {}, 'samples with title, body, label; call the text "text"'),
        ("id,label\nchat_1,x\n", {}, "name it with input"),
        ("text,label\na,0.5\nb,NA\n", {}, r"no label in sample 2 of 2 \(texts.csv:3\)"),
        ('text,label\na,"1,234"\n', {}, "label: the comma of 1,234 may stand for decimals or for thousands"),
        ("text,label\na,x\n", {"target": "labl"}, "target='labl': the samples have text, label"),
        ("text,label\na,x\n", {"tokenizer": "."}, "tokenizer '.' cannot be loaded"),
        ("text,label\na,x\n", {"tokenizer": None, "max_length": 8}, "max_length has no effect without a tokenizer"),
    ],
)
def test_bad_texts_are_refused(content: str, params: dict[str, Any], message: str) -> None:
    Path("texts.csv").write_text(content)
    with pytest.raises(ValueError, match=message):
        DatasetTask("texts.csv", **{"tokenizer": BERT} | params)


@pytest.mark.slow
def test_classifier_is_refused_for_texts_without_labels() -> None:
    with pytest.raises(ConfigError, match="BertForSequenceClassification is not a language model"):
        train(build_bert(), draw_texts(), BERT)


@pytest.mark.slow
def test_files_per_node_give_the_same_bits_in_two_processes() -> None:
    for node in range(2):
        write_csv(f"site_{node}.csv", [{"text": text} for text in draw_texts(seed=node)])
    options = {"test": "site_0.csv", "nodes": 2, "steps": 3, "new": True}
    one, two = (train(build_bert("ForMaskedLM"), "site_{node}.csv", BERT, processes=p, **options) for p in (1, 2))
    assert (one.history, one.summary["params_sha256"]) == (two.history, two.summary["params_sha256"])
