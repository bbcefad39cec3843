"""Pretrained, adapters, frozen layers and the export, with tiny models in folders."""

from __future__ import annotations

import json
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from typer.testing import CliRunner

import gossipsim as gs
from gossipsim.cli import app
from gossipsim.models import GPT, LoRA, Pretrained
from gossipsim.models.lora import ADAPTS_TIED_LAYERS
from gossipsim.models.pretrained import defer_to_task
from gossipsim.utils.torch_private import get_storage_address
from tests.pretrained.tiny_models import TOPICS, build_bert, build_gpt, build_tokenizer, draw_labeled_texts, draw_texts

TOKENS = torch.randint(5, 12, (8, 6), generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def _work_in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    build_bert("Model", num_labels=2).save_pretrained("bert")
    build_tokenizer().save_pretrained("bert")


def train(model: Any, data: Any, **options: Any) -> Any:
    usual = {"nodes": 2, "steps": 3, "batch_size": 4, "optimizer": torch.optim.AdamW, "lr": 0.05, "eval_every": None}
    (run,) = gs.train(model, data, **usual | options).runs
    assert run.status == "complete", run.error
    return run


@pytest.mark.slow
def test_adapter_and_merged_model_reload_with_the_same_outputs(monkeypatch: pytest.MonkeyPatch) -> None:
    import peft
    import transformers

    loads, load = [], transformers.AutoModelForSequenceClassification.from_pretrained
    with monkeypatch.context() as patch:
        loader = transformers.AutoModelForSequenceClassification
        patch.setattr(loader, "from_pretrained", lambda *args, **kwargs: loads.append(args) or load(*args, **kwargs))
        run = train(partial(Pretrained, name="bert", lora={"r": 2}), draw_labeled_texts(12), tokenizer="bert")
        expected = [run.model(node)(TOKENS).logits for node in (None, 1)]
    assert len(loads) == 1
    assert run.summary["pretrained"] == [{"name": str(Path.cwd() / "bert"), "revision": None, "head": "classification"}]

    run.export("adapter")
    assert json.loads(Path("adapter/labels.json").read_text()) == sorted(TOPICS)
    adapted = peft.AutoPeftModelForSequenceClassification.from_pretrained("adapter", num_labels=3)
    torch.testing.assert_close(adapted(TOKENS).logits, expected[0])
    assert transformers.AutoTokenizer.from_pretrained("adapter").get_vocab() == build_tokenizer().get_vocab()

    command = ["export", str(run.directory), "merged", "--merged", "--node", "1"]
    assert CliRunner().invoke(app, command).exit_code == 0
    merged = load("merged")
    torch.testing.assert_close(merged(TOKENS).logits, expected[1])
    assert list(merged.config.id2label.values()) == sorted(TOPICS)
    assert "already exists" in CliRunner().invoke(app, command).output


@pytest.mark.slow
def test_models_share_the_base_and_draw_their_own_heads() -> None:
    first, second = (Pretrained("bert", 3, freeze_base=True) for _ in range(2))
    weights = [model.bert.pooler.dense.weight for model in (first, second)]
    assert get_storage_address(weights[0]) == get_storage_address(weights[1])
    assert not first.classifier.weight.equal(second.classifier.weight)
    assert [name for name, p in first.named_parameters() if p.requires_grad] == ["classifier.weight", "classifier.bias"]
    weights[0].zero_()
    assert weights[1].any()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"name": "./berd"}, "there is no folder.*bert"),
        ({"name": "."}, "has no config.json"),
        ({"name": "bert", "lora": {"lora_alfa": 2}}, "no option 'lora_alfa'.*lora_alpha"),
        ({"name": "bert", "head": "seq2seq_lm"}, "does not exist"),
        ({"name": "bert", "freeze_a": True}, "no effect"),
    ],
)
def test_invalid_arguments_are_explained(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Pretrained(**arguments)


def test_missing_package_is_one_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "peft", None)
    with pytest.raises(gs.ConfigError, match="pip install peft") as caught:
        train(partial(Pretrained, name="bert", lora={}), draw_labeled_texts(), tokenizer="bert")
    assert len(caught.value.errors) == 1


def test_code_of_a_model_is_not_run_by_default() -> None:
    Path("custom").mkdir()
    Path("custom/config.json").write_text(json.dumps({"model_type": "new", "auto_map": {"AutoConfig": "own.Config"}}))
    Path("custom/own.py").write_text("open('ran', 'w').close()")
    with pytest.raises(ValueError, match="trust_remote_code"):
        Pretrained("custom")
    assert not Path("ran").exists()


@pytest.mark.slow
@pytest.mark.parametrize("freeze_a", [False, True])
def test_lora_error_is_that_of_the_merged_weights(freeze_a: bool) -> None:
    build_gpt().save_pretrained("gpt")
    model = partial(Pretrained, name="gpt", lora={"r": 2}, freeze_a=freeze_a)
    run = train(model, draw_texts(), tokenizer="bert", strategy="LocalOnly")
    layers = [run.model(node).base_model.model.transformer.h[0].attn.c_attn for node in (0, 1)]
    first, second = (layer.get_delta_weight("default") for layer in layers)
    with torch.no_grad():
        for own, other in zip(*(layer.parameters() for layer in layers), strict=True):
            own.lerp_(other, 0.5)
    of_mean = layers[0].get_delta_weight("default")
    expected = (((first + second) / 2 - of_mean).norm() / ((first + second) / 2).norm()).item()
    assert run.last["lora_error"] == pytest.approx(expected, abs=1e-5)
    assert (expected < 1e-5) == freeze_a


@pytest.mark.slow
def test_frozen_bfloat16_weights_keep_their_type() -> None:
    build_bert("Model").bfloat16().save_pretrained("half")
    run = train(partial(Pretrained, name="half", lora={"r": 2}), draw_labeled_texts(), tokenizer="bert")
    types = {(p.requires_grad, p.dtype) for p in run.model().parameters()}
    assert types == {(True, torch.float32), (False, torch.bfloat16)}
    assert run.history[-1]["train_loss"] < run.history[0]["train_loss"]


@pytest.mark.slow
def test_merge_keeps_frozen_statistics_and_only_the_mean_is_stored() -> None:
    def build() -> nn.Module:
        return nn.Sequential(nn.BatchNorm1d(3).eval(), nn.BatchNorm1d(3), nn.Linear(3, 2))

    data = 5 + torch.randn(16, 3), torch.arange(16) % 2
    merged = train(build, data, merge=True).model()
    assert merged[0].running_mean.equal(torch.zeros(3))
    assert (merged[1].running_mean > 3).all()

    settings = {"strategy": gs.strategies.LocalThenGossip(2)}
    whole = train(build, data, name="whole", **settings)
    small = train(build, data, name="small", keep_nodes=False, **settings)
    torch.testing.assert_close(small.model().state_dict(), whole.model().state_dict(), rtol=0, atol=0)
    assert len(small.parameters()) == 1
    assert list(Path("workflow/whole").rglob("*.pt"))
    assert not list(Path("workflow/small").rglob("*.pt"))
    with pytest.raises(ValueError, match="only the averaged model"):
        small.model(0)


def test_own_lora_leaves_out_tied_layers_and_can_freeze_the_input_side() -> None:
    model = LoRA(build_gpt(), rank=2, freeze_a=True).eval()
    for p in model.parameters():
        if p.requires_grad:
            assert not p.any()
            nn.init.normal_(p)
    assert not model.model.transformer.h[0].attn.c_attn.B.requires_grad
    loaded = build_gpt().eval()
    loaded.load_state_dict(model.merged().state_dict())
    torch.testing.assert_close(loaded(TOKENS).logits, model(TOKENS).logits, atol=1e-4, rtol=1e-4)


@pytest.mark.slow
def test_run_with_an_adapter_on_its_tied_layer_still_opens() -> None:
    def build() -> nn.Module:
        return LoRA(GPT((5,), 12, tied=True), rank=1)

    token = ADAPTS_TIED_LAYERS.set(True)
    try:
        run = train(build, (TOKENS[:, :-1], TOKENS[:, 1:]), nodes=1, steps=1)
    finally:
        ADAPTS_TIED_LAYERS.reset(token)
    trained = [p.flatten() for p in run.model().parameters() if p.requires_grad]
    assert torch.cat(trained).equal(torch.from_numpy(run.parameters()[0]))


@pytest.mark.slow
def test_unchanged_instance_gets_its_head_from_the_task() -> None:
    run = train(Pretrained("bert", freeze_base=True), draw_labeled_texts(), tokenizer="bert", nodes=1, steps=1)
    assert run.model()(TOKENS).logits.shape == (8, 3)
    changed = Pretrained("bert")
    changed.pooler.dense.weight.data.zero_()
    assert defer_to_task(changed) is changed


@pytest.mark.slow
def test_peft_by_configuration_has_the_same_bits_in_two_processes() -> None:
    base = {"class": "gossipsim.models.Pretrained", "params": {"name": "bert"}}
    config = {"class": "peft.LoraConfig", "params": {"r": 2, "task_type": "SEQ_CLS"}}
    model = {"class": "peft.get_peft_model", "params": {"model": base, "peft_config": config}}
    options = {"tokenizer": "bert", "nodes": 4, "keep_nodes": False}
    one, two = (train(model, draw_labeled_texts(16), processes=k, name=f"ranks{k}", **options) for k in (1, 2))
    assert one.last["lora_error"] > 0
    assert one.history == two.history
    assert one.model()(TOKENS).logits.equal(two.model()(TOKENS).logits)
