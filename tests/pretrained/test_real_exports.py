"""Real pretrained models: the exported adapter and the merged model give the outputs of the trained one."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

import gossipsim as gs
from tests.pretrained.hub import DISTILGPT2, MINILM, RESNET18, T5_SMALL, download_or_skip

TEXTS = ["a small bird", "a tall tree", "the old dog", "a red rose"]
LABELED = [{"text": text, "label": ["animal", "plant"][k % 2]} for k, text in enumerate(TEXTS)]


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def train_and_export(name: str, data: Any, **options: Any) -> Any:
    """Writes the folders "adapter" and "merged", and returns the trained model."""
    model = partial(gs.models.Pretrained, name=download_or_skip(name), lora={"r": 2})
    settings = {"nodes": 2, "steps": 1, "batch_size": 2, "optimizer": torch.optim.AdamW, "lr": 1e-3}
    (run,) = gs.train(model, data, **settings | options).runs
    assert run.status == "complete", run.error
    assert re.fullmatch("[0-9a-f]{40}", run.summary["pretrained"][0]["revision"])
    run.export("adapter")
    run.export("merged", merged=True)
    return run.model()


@pytest.mark.parametrize(
    ("name", "head", "data"),
    [
        pytest.param(MINILM, "SequenceClassification", LABELED, marks=pytest.mark.slow),
        pytest.param(DISTILGPT2, "CausalLM", TEXTS, marks=pytest.mark.release),
        pytest.param(
            T5_SMALL,
            "Seq2SeqLM",
            [{"prompt": sample["text"], "completion": sample["label"]} for sample in LABELED],
            marks=pytest.mark.release,
        ),
    ],
    ids=["MiniLM", "distilgpt2", "t5-small"],
)
def test_export_of_transformers_has_the_same_outputs(name: str, head: str, data: Any) -> None:
    import peft
    import transformers

    trained = train_and_export(name, data, tokenizer=name)
    batch = dict(transformers.AutoTokenizer.from_pretrained("adapter")(TEXTS[0], return_tensors="pt"))
    batch |= {"decoder_input_ids": batch["input_ids"]} if name == T5_SMALL else {}
    loader = getattr(transformers, f"AutoModelFor{head}")
    with torch.no_grad():
        expected = trained(**batch).logits
        with trained.disable_adapter():
            assert (trained(**batch).logits - expected).abs().max() > 1e-3
        adapted = peft.PeftModel.from_pretrained(loader.from_pretrained(name), "adapter")
        for model in (adapted, loader.from_pretrained("merged")):
            torch.testing.assert_close(model(**batch).logits, expected, atol=1e-4, rtol=1e-4)


@pytest.mark.release
def test_export_of_timm_has_the_same_outputs() -> None:
    import peft
    import timm

    images = torch.randn(6, 3, 32, 32, generator=torch.Generator().manual_seed(0))
    trained = train_and_export(RESNET18, (images, torch.arange(6) % 3), merge=True)
    base = timm.create_model(f"hf-hub:{RESNET18}", pretrained=True, num_classes=3)
    with torch.no_grad():
        for model in (peft.PeftModel.from_pretrained(base, "adapter"), timm.create_model("local-dir:merged", True)):
            torch.testing.assert_close(model.eval()(images), trained(images), atol=1e-4, rtol=1e-4)
