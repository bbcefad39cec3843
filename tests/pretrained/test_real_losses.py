"""Real pretrained models: reported losses equal the library's own, and one node equals a plain loop.

The large models have a tiny version with random weights and the real tokenizer.
"""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossipsim as gs
from tests.pretrained.hub import DISTILGPT2, MINILM, RESNET18, T5_SMALL, download_or_skip
from tests.pretrained.tiny_models import build_gpt, build_t5

TEXTS = ["The cat sleeps.", "Prices rose sharply in the third quarter.", "A dog barks at night.", "Stocks fell."]
ANSWERS = ["Die Katze schläft.", "Die Preise stiegen.", "Ein Hund bellt in der Nacht.", "Aktien."]
STEPS, RATE = 2, 0.01
SIZES = [pytest.param("tiny", marks=pytest.mark.slow), pytest.param("real", marks=pytest.mark.release)]


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "false")


def compare_with_plain_loop(model: nn.Module, trained: str, data: Any, compute_loss: Any, **options: Any) -> None:
    """Trains the parameters with `trained` in their names on all samples at once, and evaluates in batches of 3."""
    for name, p in model.named_parameters():
        p.requires_grad_(trained in name)
    options |= {"optimizer": torch.optim.SGD, "lr": RATE, "batch_size": None, "eval_batch_size": 3}
    (run,) = gs.train(model, data, test=data, nodes=1, steps=STEPS, eval_every=STEPS, **options).runs
    assert run.status == "complete", run.error
    reference = copy.deepcopy(model)
    parameters = [p for p in reference.parameters() if p.requires_grad]
    optimizer, losses = torch.optim.SGD(parameters, lr=RATE), [compute_loss(reference.eval()).item()]
    for _ in range(STEPS):
        optimizer.zero_grad()
        compute_loss(reference.train()).backward()
        optimizer.step()
    losses.append(compute_loss(reference.eval()).item())
    assert abs(losses[1] - losses[0]) > 1e-3
    for name in ("train_loss", "test_loss"):
        assert [row[name] for row in run.history] == pytest.approx(losses, abs=1e-4)
    row = nn.utils.parameters_to_vector(parameters).detach()
    torch.testing.assert_close(torch.from_numpy(run.parameters())[0], row, atol=1e-6, rtol=0)


def mask_padding(encoded: Any) -> Tensor:
    labels: Tensor = encoded["input_ids"].masked_fill(encoded["attention_mask"] == 0, -100)
    return labels


@pytest.mark.release
def test_minilm_classifies_texts() -> None:
    import transformers

    name, no_dropout = download_or_skip(MINILM), {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    torch.manual_seed(0)
    model = transformers.AutoModelForSequenceClassification.from_pretrained(name, **no_dropout)
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    batch = {**tokenizer(TEXTS, padding=True, return_tensors="pt"), "labels": torch.tensor([0, 1, 0, 0])}
    data = TEXTS, ["animal", "money", "animal", "animal"]
    compare_with_plain_loop(model, "bias", data, lambda m: m(**batch).loss, tokenizer=tokenizer)


@pytest.mark.parametrize("size", SIZES)
def test_distilgpt2_learns_texts(size: str) -> None:
    import transformers

    name = download_or_skip(DISTILGPT2, weights=size == "real")
    tokenizer = transformers.AutoTokenizer.from_pretrained(name, pad_token="<|endoftext|>")
    no_dropout = {"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0}
    if size == "real":
        model, trained = transformers.AutoModelForCausalLM.from_pretrained(name, **no_dropout), "h.5.attn"
    else:
        model, trained = build_gpt(vocab_size=len(tokenizer), **no_dropout), "h.0.attn"
    batch = tokenizer([text + tokenizer.eos_token for text in TEXTS], padding=True, return_tensors="pt")
    labels = mask_padding(batch)
    compare_with_plain_loop(model, trained, TEXTS, lambda m: m(**batch, labels=labels).loss, tokenizer=name)


@pytest.mark.parametrize("size", SIZES)
def test_t5_learns_completions(size: str) -> None:
    import transformers

    name = download_or_skip(T5_SMALL, weights=size == "real")
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    if size == "real":
        model = transformers.AutoModelForSeq2SeqLM.from_pretrained(name, dropout_rate=0.0)
    else:
        model = build_t5(vocab_size=len(tokenizer), dropout_rate=0.0)
    batch = tokenizer(TEXTS, padding=True, return_tensors="pt")
    labels = mask_padding(tokenizer(text_target=ANSWERS, padding=True, return_tensors="pt"))
    data = {"prompt": TEXTS, "completion": ANSWERS}
    compare_with_plain_loop(model, "layer_norm", data, lambda m: m(**batch, labels=labels).loss, tokenizer=name)


@pytest.mark.release
def test_resnet18_classifies_images() -> None:
    timm = pytest.importorskip("timm")
    torch.manual_seed(0)
    model = timm.create_model(f"hf-hub:{download_or_skip(RESNET18)}", pretrained=True, num_classes=2)
    images, labels = torch.randn(4, 3, 64, 64), torch.tensor([0, 1, 1, 0])
    compare_with_plain_loop(model, "fc.", (images, labels), lambda m: nn.functional.cross_entropy(m(images), labels))
