"""The scripts in examples/frameworks: for each framework one with DDP, and the same with gossip."""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import pytest
import torch

from tests.integrations.jobs import ROOT, run_job
from tests.pretrained.hub import DISTILGPT2, download_or_skip

EXAMPLES = ROOT / "examples" / "frameworks"


@pytest.mark.parametrize("framework", ["accelerate", "trainer", "lightning", "fabric"])
def test_only_the_gossip_script_uses_gossipsim(framework: str) -> None:
    ddp, gossip = ((EXAMPLES / f"{framework}_{kind}.py").read_text() for kind in ("ddp", "gossip"))
    assert "gossipsim" not in ddp
    assert "gossipsim" in gossip


@pytest.mark.release
@pytest.mark.parametrize(
    ("framework", "package"), [("accelerate", "accelerate"), ("lightning", "lightning"), ("fabric", "lightning")]
)
def test_scripts_learn_the_digits(framework: str, package: str, tmp_path: Path) -> None:
    for module in (f"gossipsim.integrations.{package}", "sklearn.datasets"):
        importlib.import_module(module)  # once for all ranks
    for kind in ("ddp", "gossip"):
        output = run_job(tmp_path, 2, EXAMPLES / f"{framework}_{kind}.py")
        (accuracy,) = re.findall(r"test accuracy ([\d.]+)%", output)
        assert float(accuracy) > 85


@pytest.mark.release
def test_adapter_of_distilgpt2_reloads_with_the_same_outputs(tmp_path: Path) -> None:
    download_or_skip(DISTILGPT2)
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    importlib.import_module("gossipsim.integrations.transformers")  # once for all ranks
    probe = "torch.save(model.eval()(torch.arange(8)[None]).logits, f'logits_{arguments.process_index}.pt')"
    (tmp_path / "script.py").write_text(f"{(EXAMPLES / 'trainer_gossip.py').read_text()}\n{probe}\n")
    output = run_job(tmp_path, 2, "script.py")
    before, after = map(float, re.search(r"loss ([\d.]+) before, ([\d.]+) after", output).groups())
    assert after < before - 0.5
    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(DISTILGPT2), tmp_path / "adapter")
    logits = model.eval()(torch.arange(8)[None]).logits
    for rank in range(2):
        assert torch.equal(torch.load(tmp_path / f"logits_{rank}.pt"), logits)
