"""Texts, tokens and chains with a known entropy rate; and a transformer that learns from them."""

from __future__ import annotations

import json
import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

import gossipsim
from gossipsim.data.columns import OnDemand
from gossipsim.models import GPT
from gossipsim.optim import muon_groups
from gossipsim.optim.scion import scion_sets
from gossipsim.spec.config import plan
from gossipsim.tasks import MarkovTextTask, TextTask

BERRIES = "blue berries are blue. " * 20


@pytest.mark.slow
def test_default_corpus_is_the_python_help_topics() -> None:
    task = TextTask(context=50)
    assert (task.num_classes, task.input_shape, len(task.groups.names)) == (256, (50,), len(task.test_groups.names))
    inputs, targets = task.train.tensors
    assert torch.equal(inputs[0, 1:], targets[0, :-1])
    assert bytes(inputs[0].tolist()).decode().startswith('The "assert" statement')
    share = len(task.test) / (len(task.train) + len(task.test))
    assert share == pytest.approx(0.1, abs=0.01)
    loss = task.metrics_fn(torch.zeros(2, 50, 256), targets[:2])
    assert loss == {"perplexity": pytest.approx(256), "bits_per_byte": pytest.approx(8)}


@pytest.mark.slow
def test_a_folder_has_a_group_for_each_file_and_a_file_for_each_part(tmp_path: Path) -> None:
    (tmp_path / "texts" / "news").mkdir(parents=True)
    for name in ("a.txt", "news/b.txt", ".hidden"):
        (tmp_path / "texts" / name).write_text(BERRIES)
    assert [Path(name).name for name in TextTask(str(tmp_path / "texts"), context=8).groups.names] == ["a.txt", "b.txt"]
    (tmp_path / "one.txt").write_text("<|end|>".join([BERRIES] * 3))
    assert len(TextTask(str(tmp_path / "one.txt"), context=8, groups="<|end|>").groups.names) == 3
    assert len(TextTask(str(tmp_path / "one.txt"), context=8, groups=None).groups.names) == 1


def test_characters_are_numbered_in_their_order(tmp_path: Path) -> None:
    (tmp_path / "t.txt").write_text("äbc" * 10, encoding="utf-8")
    task = TextTask(str(tmp_path / "t.txt"), context=3, tokens="characters", test=0)
    assert (task.num_classes, task.train.tensors[0][0].tolist()) == (3, [2, 0, 1])
    assert task.metrics_fn(torch.zeros(1, 3, 3), torch.zeros(1, 3, dtype=torch.int64))[
        "bits_per_byte"
    ] == pytest.approx(math.log2(3) * 3 / 4)
    with pytest.raises(ValueError, match='tokens must be "bytes", "characters" or the JSON file of a tokenizer'):
        TextTask(tokens="words")


@pytest.mark.parametrize("name", ["tokens.npy", "tokens.bin"])
def test_token_files_are_memory_mapped(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stored = np.arange(1000, dtype=np.uint16) % 300
    np.save(tmp_path / name, stored) if name.endswith("npy") else stored.tofile(tmp_path / name)
    held = TextTask(str(tmp_path / name), context=10)
    monkeypatch.setattr("gossipsim.data.in_memory.MAX_MEMORY_SHARE", 0)
    task = TextTask(str(tmp_path / name), context=10)
    assert {type(part) for part in task.train.tensors} == {OnDemand}
    assert (task.num_classes, len(task.train)) == (300, 89)
    for there, read in zip(held.train.tensors, task.train.tensors, strict=True):
        assert torch.equal(there[torch.tensor([3, 80])], read[torch.tensor([3, 80])])


def test_changed_text_changes_the_run_key(tmp_path: Path) -> None:
    def key(**params: Any) -> str:
        return plan(_config({"class": "gossipsim.tasks.TextTask", "params": params})).runs[0].key

    (tmp_path / "a.txt").write_text(BERRIES)
    before = key(path=str(tmp_path))
    (tmp_path / "a.txt").write_text(BERRIES + "!")
    assert len({before, key(path=str(tmp_path)), key()}) == 3


def test_entropy_rate_matches_the_generated_text() -> None:
    """A model that counts pairs of tokens comes near it, and none that sees one token goes below."""
    task = MarkovTextTask(states=5, context=20, samples=4000, heterogeneity=0.7, nodes=2)
    inputs, targets = task.train.tensors
    for shard, rate in zip(task.shards, task.entropy_rates, strict=True):
        pairs = torch.zeros(5, 5).index_put_(
            (inputs[shard].flatten(), targets[shard].flatten()), torch.tensor(1.0), accumulate=True
        )
        logits = (pairs / pairs.sum(1, keepdim=True)).log()[inputs[shard]]
        assert float(task.loss_fn(logits, targets[shard])) == pytest.approx(rate, abs=0.01)
    assert task.optimum().value == pytest.approx(sum(task.entropy_rates) / 2)
    assert len(set(task.entropy_rates)) == 2
    assert len(set(MarkovTextTask(nodes=3).entropy_rates)) == 1


def _config(task: Any, nodes: int = 4, **more: Any) -> dict[str, Any]:
    model = {"class": "gossipsim.models.GPT", "params": {"width": 16, "layers": 1, "heads": 2}}
    adam = {"class": "torch.optim.AdamW", "params": {"lr": 0.01}}
    trainer = {"steps": 60, "batch_size": 16, "eval_every": 60}
    return {
        "name": "language",
        "tasks": [{"task": task, "models": [model], "optimizers": [adam]}],
        "trainer": {"class": "gossipsim.trainers.SupervisedTrainer", "params": trainer},
        "network": {"nodes": nodes},
    } | more


@pytest.mark.release
def test_a_transformer_comes_near_the_entropy_rate(tmp_path: Path) -> None:
    task = {"class": "gossipsim.tasks.MarkovTextTask", "params": {"states": 4, "context": 16, "samples": 200}}
    runs = [gossipsim.run(_config(task), processes=p, workflow=tmp_path / str(p)).runs[0] for p in (1, 2)]
    assert runs[0].status == "complete", runs[0].error
    assert len({(run.directory / "history.jsonl").read_bytes() for run in runs}) == 1
    assert runs[0].history[0]["train_loss"] == pytest.approx(math.log(4))
    assert -0.02 < runs[0].last["suboptimality"] < 0.15
    assert "distance" not in runs[0].last


@pytest.mark.parametrize("options", [{}, {"positions": "learned"}, {"tied": True}])
def test_gpt_sees_the_past_only(options: dict[str, Any]) -> None:
    torch.manual_seed(0)
    model = GPT((12,), 50, width=16, layers=2, heads=2, **options)
    torch.nn.init.normal_(model.head.weight)
    tokens = torch.randint(50, (2, 12))
    changed = tokens.clone()
    changed[:, 7] = (changed[:, 7] + 1) % 50
    differ = (model(tokens) != model(changed)).any(-1).any(0)
    assert differ.tolist() == [False] * 7 + [True] * 5
    swapped = tokens[:, [1, 0, *range(2, 12)]]
    assert not torch.allclose(model(tokens)[:, 5], model(swapped)[:, 5])


@pytest.mark.parametrize(
    ("sizes", "message"),
    [({"width": 12}, "width must be a multiple"), ({"layers": 10**9}, "layers: expected an integer in .1, 1,000")],
)
def test_gpt_rejects_invalid_sizes(sizes: dict[str, int], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        GPT((12,), 50, **sizes)


def test_muon_and_scion_recognize_gpt_layers() -> None:
    model = GPT((12,), 50, width=16, layers=1, heads=2)
    matrices, others = (group["params"] for group in muon_groups(model))
    assert [tuple(p.shape) for p in matrices] == [(16, 16)] * 4 + [(64, 16), (16, 64)]
    assert [tuple(p.shape) for p in others] == [(50, 16), (50, 16)]
    kinds = [type(one).__name__ for one in scion_sets(model)]
    assert kinds == ["RowNormBall", *["SpectralBall"] * 6, "Linf"]
    for p in matrices:
        assert float(torch.linalg.matrix_norm(p.detach(), 2)) == pytest.approx(
            (p.shape[0] / p.shape[1]) ** 0.5, rel=0.5
        )


def test_logits_of_other_libraries_are_unwrapped() -> None:
    task = MarkovTextTask(samples=2, test_size=0)
    output = torch.zeros(2, 32, 16)
    assert task.loss_fn(SimpleNamespace(logits=output), task.train.tensors[1]) == task.loss_fn(
        output, task.train.tensors[1]
    )


@pytest.mark.parametrize(("magic", "kind"), [(20240520, "<u2"), (20240801, "<u4")])
def test_files_of_llm_c_begin_with_a_header(magic: int, kind: str, tmp_path: Path) -> None:
    header, stored = np.zeros(256, "<i4"), np.arange(1000) % 300 + 7
    header[:3] = magic, 1, len(stored)
    path = tmp_path / "tokens.bin"
    path.write_bytes(header.tobytes() + stored.astype(kind).tobytes())
    task = TextTask(str(path), context=10)
    assert task.train.tensors[0][0].tolist() == list(range(7, 17))
    assert (task.num_classes, len(task.train)) == (307, 89)
    path.write_bytes(path.read_bytes()[:-100])
    with pytest.raises(ValueError, match=r"tokens.bin is truncated: its header declares 1000 tokens, but 9\d\d follow"):
        TextTask(str(path), context=10)


def test_bin_files_without_16_bit_tokens_are_rejected(tmp_path: Path) -> None:
    path = tmp_path / "tokens.bin"
    for tokens in (np.arange(2000, dtype="<u4") * 50, np.arange(2000, dtype="<u4") % 65, np.arange(2000) % 65):
        tokens.tofile(path)
        with pytest.raises(ValueError, match="seems to contain 32-bit tokens"):
            TextTask(str(path), context=10)
    path.write_bytes(bytes(1001))
    with pytest.raises(ValueError, match="has 1001 bytes"):
        TextTask(str(path), context=10)


def test_tokenizer_neither_truncates_nor_pads(tmp_path: Path) -> None:
    pytest.importorskip("tokenizers")
    padding = {"strategy": {"Fixed": 500}, "direction": "Right", "pad_id": 2, "pad_type_id": 0, "pad_token": "[UNK]"}
    stored = {
        "version": "1.0",
        "truncation": {"direction": "Right", "max_length": 8, "strategy": "LongestFirst", "stride": 0},
        "padding": {**padding, "pad_to_multiple_of": None},
        "added_tokens": [],
        "normalizer": None,
        "pre_tokenizer": {"type": "Whitespace"},
        "post_processor": None,
        "decoder": None,
        "model": {"type": "WordLevel", "vocab": {"a": 0, "b": 1, "[UNK]": 2}, "unk_token": "[UNK]"},
    }
    (tmp_path / "tokenizer.json").write_text(json.dumps(stored))
    (tmp_path / "t.txt").write_text("a b " * 50)
    task = TextTask(str(tmp_path / "t.txt"), context=9, tokens=str(tmp_path / "tokenizer.json"), test=0)
    assert (len(task.train), task.num_classes) == (11, 3)
    assert task.train.tensors[0][0].tolist() == [0, 1, 0, 1, 0, 1, 0, 1, 0]
