"""Tokenized samples with `labels`: the loss is the model's own, and metrics have its shift and mask."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossipsim as gs
from gossipsim.tasks import TextTask
from gossipsim.trainers import metrics
from tests.pretrained.tiny_models import build_bert, build_gpt, build_t5, measure_one_by_one

TOKENS = torch.randint(5, 18, (10, 6), generator=torch.Generator().manual_seed(0))
MASKED = TOKENS.masked_fill(torch.arange(6) > torch.arange(10)[:, None] % 5 + 1, -100)
UNPADDED = [row[row > 0].tolist() for row in MASKED]


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def list_samples(**batch: Any) -> list[dict[str, Any]]:
    return [dict(zip(batch, values, strict=True)) for values in zip(*batch.values(), strict=True)]


def train(model: Any, data: Any, **options: Any) -> Any:
    (run,) = gs.train(model, data, **{"test": data, "nodes": 1, "steps": 1, "batch_size": 4} | options).runs
    assert run.status == "complete", run.error
    return run


def build_adapted_bert() -> Any:
    import peft

    return peft.get_peft_model(build_bert(), peft.LoraConfig(r=2, modules_to_save=["classifier"]))


CASES = {
    "causal": (build_gpt, {"labels": MASKED}),
    "masked": (lambda: build_bert("ForMaskedLM"), {"labels": MASKED}),
    "t5": (build_t5, {"labels": MASKED[:, :4]}),
    "tokens": (lambda: build_bert("ForTokenClassification"), {"labels": MASKED.clamp(max=1)}),
    "peft": (build_adapted_bert, {"token_type_ids": TOKENS % 2, "labels": TOKENS[:, 0] % 3}),
    "lengths": (build_gpt, {"input_ids": UNPADDED, "labels": UNPADDED}),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_loss_and_accuracy_are_sums_over_the_labels(case: str) -> None:
    build, entries = CASES[case]
    samples = list_samples(**{"input_ids": TOKENS} | entries)
    run, expected = train(build(), samples), measure_one_by_one(build(), samples, shifts=build is build_gpt)
    first = run.history[0]
    assert (first["test_loss"], first["test_accuracy"]) == pytest.approx(expected, abs=1e-5)
    assert first["train_loss"] == pytest.approx(expected[0], abs=1e-5)


@pytest.mark.slow
def test_labels_that_are_shifted_already_are_not_shifted_again() -> None:
    run = train(build_gpt(), list_samples(input_ids=TOKENS[:, :-1], labels=TOKENS[:, 1:]))
    assert run.history[0]["test_loss"] == pytest.approx(build_gpt().eval()(TOKENS, labels=TOKENS).loss.item())
    assert "the labels are the next tokens already" in run.summary["warnings"][0]


class Smoothed(nn.Module):
    """Shifts its labels, has another loss than cross-entropy, and takes an entry through `**kwargs`."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(18, 18)

    def forward(self, input_ids: Tensor, labels: Tensor | None = None, **entries: Tensor) -> Any:
        logits = self.table(input_ids) * entries["scale"][:, None, None]
        if labels is None:
            return logits
        loss = nn.functional.cross_entropy(logits[:, :-1].mT, labels[:, 1:], label_smoothing=0.2)
        return {"loss": loss, "logits": logits}


@pytest.mark.slow
def test_own_model_keeps_its_loss_and_gets_all_entries() -> None:
    model, batch = Smoothed(), {"input_ids": TOKENS, "labels": MASKED, "scale": torch.arange(10.0)}
    output = model(**batch)
    hits = (output["logits"][:, :-1].argmax(-1) == MASKED[:, 1:])[MASKED[:, 1:] != -100]
    first = train(model, list_samples(**batch, name="abcdefghij")).history[0]
    expected = output["loss"].item(), hits.double().mean().item()
    assert (first["test_loss"], first["test_accuracy"]) == pytest.approx(expected, abs=1e-5)


@pytest.mark.slow
def test_classifier_with_the_usual_loss_keeps_label_smoothing() -> None:
    labels = TOKENS[:, 0] % 3
    samples = list_samples(input_ids=TOKENS, labels=labels)
    model = build_bert(hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    run = train(model, samples, label_smoothing=0.1, optimizer=torch.optim.SGD, lr=0.5, batch_size=None)
    nn.functional.cross_entropy(model(TOKENS).logits, labels, label_smoothing=0.1).backward()
    torch.optim.SGD(model.parameters(), lr=0.5).step()
    torch.testing.assert_close(run.model().state_dict(), model.state_dict())


def test_perplexity_in_parts_follows_from_the_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics, "MAX_OUTPUT_BYTES", 1 << 13)
    Path("text.txt").write_text("Eight nodes on a ring read one line." + "a" * 18 + "Why not? Quiz: 123")
    model = {"class": "gossipsim.models.GPT", "params": {"width": 8, "layers": 1, "heads": 1}}
    (run,) = gs.train(model, TextTask("text.txt", context=4, test=0.5), nodes=1, steps=2).runs
    assert run.history[-1]["test_perplexity"] == pytest.approx(math.exp(run.history[-1]["test_loss"]), rel=1e-9)


@pytest.mark.slow
# The new name of this method is missing in the oldest supported versions of transformers.
@pytest.mark.filterwarnings("ignore:`gradient_checkpointing_enable` is deprecated")
# Reentrant checkpoints say so in forward passes that need no gradient.
@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad=True")
@pytest.mark.parametrize("has_adapters", [False, True])
def test_reentrant_checkpoints_do_not_change_gradient_tracking(has_adapters: bool) -> None:
    import peft

    samples, rows = list_samples(input_ids=TOKENS, labels=TOKENS[:, 0] % 3), []
    for checkpoints in (False, True):
        model = build_bert(hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
        if checkpoints:
            model.gradient_checkpointing_enable({"use_reentrant": True})
        if has_adapters:
            model = peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="SEQ_CLS"))
        run = train(model, samples, nodes=2, steps=3, strategy="GradientTracking", engine="loop", eval_every=None)
        rows.append(run.parameters())
    torch.testing.assert_close(rows[1], rows[0])
