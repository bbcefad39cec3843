"""Nodes of two ranks, joined by DDP or FSDP2, against DDP over all ranks and against nodes of one rank."""

from __future__ import annotations

import io

import numpy as np
import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import gossipsim as gs
from tests.integrations.own_loop.loops import batches, mlp, take_steps
from tests.integrations.own_loop.ranks import run_on_ranks
from tests.integrations.own_loop.sharding import predict, shard

STRATEGIES = [
    gs.strategies.GossipThenLocal(),
    gs.strategies.ExactDiffusion(),
    gs.strategies.DiLoCo(4),
]


def build(kind, mesh):
    if kind == "FSDP":
        return shard(mlp(), mesh["shard"])
    return DistributedDataParallel(mlp(), process_group=mesh.get_group("shard")) if kind == "DDP" else mlp()


def wrap(model, mesh, strategy, **settings):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    return optimizer, gs.Decentralized(model, optimizer, strategy, group=mesh["node"], **settings)


def train_node(kind, mesh, strategy, data):
    """The outputs of the averaged model after step 3 and of the node's own ones. It resumes after step 3."""
    model = build(kind, mesh)
    optimizer, gossip = wrap(model, mesh, strategy)
    with gossip:
        take_steps(model, optimizer, data[:3])
        outputs = [predict(model)]
        with gossip.mean_model():
            outputs.append(predict(model))
        outputs.append(predict(model))
        torch.save(gossip.state_dict(), file := io.BytesIO())
    model = build(kind, mesh)
    optimizer, gossip = wrap(model, mesh, strategy)
    gossip.load_state_dict(torch.load(io.BytesIO(file.getvalue())))
    take_steps(model, optimizer, data[3:])
    gossip.close(mean=True)
    return torch.cat([*outputs, predict(model)])


@pytest.mark.release
def test_large_nodes_equal_ddp_and_whole_nodes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def script(rank):
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "shard"))
        own = list(batches(rank))
        of_node = [
            tuple(map(torch.cat, zip(*pair, strict=True)))
            for pair in zip(batches(rank & 2), batches(rank | 1), strict=True)
        ]
        for strategy in STRATEGIES:
            expected = train_node("plain", mesh, strategy, of_node)
            for kind in ("FSDP", "DDP"):
                torch.testing.assert_close(train_node(kind, mesh, strategy, own), expected, msg=f"{kind} {strategy}")

        ddp = DistributedDataParallel(mlp())
        take_steps(ddp, torch.optim.AdamW(ddp.parameters(), lr=0.01), own)
        for kind in ("FSDP", "DDP"):
            model = build(kind, mesh)
            optimizer, gossip = wrap(model, mesh, "AllReduce", name=kind)
            with gossip:
                take_steps(model, optimizer, own)
                gossip.log(loss=rank)
            np.testing.assert_allclose(predict(model), predict(ddp), atol=1e-6)

        with pytest.raises(gs.ConfigError, match="FSDP shards it over several nodes"):
            wrap(shard(mlp(), init_device_mesh("cpu", (4,))), mesh, "DSGD")
        with pytest.raises(gs.ConfigError, match="group: expected one dimension"):
            gs.Decentralized(model, optimizer, group=mesh)
        return gossip.bytes_sent

    replica_bytes = run_on_ranks(4, script)[0]
    for kind, copies in {"FSDP": 1, "DDP": 2}.items():
        assert [folder.name for folder in (tmp_path / "workflow" / kind).glob("exp_*")] == ["exp_0001"]
        (run,) = gs.load(tmp_path / "workflow" / kind).runs
        assert (run.last["loss"], run.last["bytes_sent"]) == (0, copies * replica_bytes)
