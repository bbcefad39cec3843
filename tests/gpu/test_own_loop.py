"""`gs.Decentralized` on pretended GPUs: the results of the CPU, through NCCL or through copies on the CPU."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import torch

from tests import warm
from tests.gpu import own_loop_job
from tests.gpu.own_loop_job import compare_devices

COMPRESSOR_WAITS = {"CHOCO": {"nonzero"}, "quantization": {"to"}}
"""As in the simulator, top-k reads the number of ties, and QSGD copies its random numbers from the CPU."""


@pytest.mark.slow
@pytest.mark.parametrize("case", ["learning rates", "outer optimizer", "CHOCO"])
@pytest.mark.usefixtures("gpu")
def test_one_node_equals_cpu_and_never_waits(case: str) -> None:
    outcome = compare_devices(case, torch.device("cuda", 0))
    assert set(outcome.waits) <= COMPRESSOR_WAITS.get(case, set())


@pytest.mark.slow(only=["nccl-2"])
@pytest.mark.parametrize(
    ("group_kind", "ranks"),
    [("nccl", 2), ("none", 2), ("subgroup", 3), ("one GPU", 2)],
)
def test_ranks_equal_cpu(group_kind: str, ranks: int, tmp_path: Path) -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc_per_node={ranks}"]
    command = [*torchrun, own_loop_job.__file__, group_kind]
    job = warm.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=400)
    assert job.returncode == 0, job.stderr
    by_rank = [torch.load(path, weights_only=False) for path in tmp_path.glob("rank*.pt")]
    assert len(by_rank) == ranks - (group_kind == "subgroup")
    uses_nccl = group_kind not in ("gloo", "one GPU", "forced gloo")
    for case in own_loop_job.list_cases(group_kind):
        outcomes = [outcomes[case] for outcomes in by_rank]
        mean = torch.stack([outcome["own"] for outcome in outcomes]).mean(0)
        for outcome in outcomes:
            torch.testing.assert_close(outcome["mean"], mean)
            staging_waits = set() if uses_nccl else {"cpu", "copy_"}
            assert set(outcome["waits"]) - COMPRESSOR_WAITS.get(case, set()) == staging_waits, case
            assert ("batch_isend_irecv" in outcome["nccl_calls"]) == uses_nccl, case
    swaps = [outcomes["swaps"] for outcomes in by_rank]
    torch.testing.assert_close(swaps[0]["mean"], torch.stack([outcome["own"] for outcome in swaps]).mean(0))
    assert not any(outcome["nccl_calls"] for outcome in swaps)
    if group_kind == "gloo":  # in each of two steps, one row leaves the GPU and two arrive
        assert by_rank[0]["gossip"]["waits"] == 2 * ["cpu", "copy_", "copy_"]
