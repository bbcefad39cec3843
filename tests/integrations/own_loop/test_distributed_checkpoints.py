"""`torch.distributed.checkpoint` against uninterrupted runs, and the states that are refused."""

from __future__ import annotations

import warnings

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_model_state_dict, get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh

import gossipsim as gs
from tests.integrations.own_loop.loops import batches, flatten, mlp, read_entries, take_steps
from tests.integrations.own_loop.ranks import run_on_ranks
from tests.integrations.own_loop.sharding import predict, shard

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")

DATA = list(batches(0, 9))


def wrap(model, strategy=None, optimizer_class=torch.optim.AdamW, **settings):
    optimizer = optimizer_class(model.parameters(), lr=0.05)
    return model, optimizer, gs.Decentralized(model, optimizer, strategy or gs.strategies.DiLoCo(3), **settings)


class AppState:
    """PyTorch's recipe, with the state of the node added."""

    def __init__(self, model, optimizer, gossip):
        self.model = model
        self.optimizer = optimizer
        self.gossip = gossip

    def state_dict(self):
        model_state, optimizer_state = get_state_dict(self.model, self.optimizer)
        return {"model": model_state, "optimizer": optimizer_state, "gossip": self.gossip.state_dict()}

    def load_state_dict(self, state):
        set_state_dict(self.model, self.optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
        self.gossip.load_state_dict(state["gossip"])


@pytest.mark.parametrize("saved_steps", [0, 3, 5])
def test_distributed_checkpoint_restores_the_momenta(saved_steps, tmp_path):
    whole, optimizer, gossip = wrap(mlp())
    take_steps(whole, optimizer, DATA[:saved_steps])
    dcp.save({"gossip": gossip}, checkpoint_id=tmp_path)
    take_steps(whole, optimizer, DATA[saved_steps:])
    resumed, optimizer, gossip = wrap(mlp())
    dcp.load({"gossip": gossip}, checkpoint_id=tmp_path)
    take_steps(resumed, optimizer, DATA[gossip.step :])
    assert flatten(resumed) == flatten(whole)


@pytest.mark.parametrize("optimizer_class", [torch.optim.SGD, torch.optim.AdamW])
def test_step_that_initializes_an_optimizer_is_not_a_step_of_the_strategy(optimizer_class):
    plain = mlp()
    plain_optimizer = optimizer_class(plain.parameters(), lr=0.05)
    model, optimizer, gossip = wrap(mlp(), gs.strategies.LocalSGD(2), optimizer_class)
    get_state_dict(plain, plain_optimizer)
    with gossip.mean_model():
        get_state_dict(model, optimizer)
    assert gossip.step == 0
    take_steps(plain, plain_optimizer, DATA)
    take_steps(model, optimizer, DATA)
    assert flatten(model) == flatten(plain)


def test_first_step_of_a_warmup_is_a_step_of_the_strategy():
    model, optimizer, gossip = wrap(mlp())
    optimizer.param_groups[0]["lr"] = 0
    (0 * model(DATA[0][0])).sum().backward()
    optimizer.step()
    assert gossip.step == 1


@pytest.mark.parametrize(
    ("damage", "missing"),
    [
        (lambda state: read_entries(state)["optimizer"]["state"][1].pop("exp_avg"), r"\['optimizer'\].*exp_avg"),
        (lambda state: state.pop("rank_0"), "rank"),
        (lambda state: state.update(step=7), "rank_0 of step 7"),
    ],
)
def test_incomplete_state_is_refused(damage, missing):
    model, optimizer, gossip = wrap(mlp())
    take_steps(model, optimizer, DATA[:4])
    state = gossip.state_dict()
    damage(state)
    with pytest.raises(gs.ConfigError, match=f"state: it is incomplete, since it lacks {missing}"):
        gossip.load_state_dict(state)


def test_model_that_is_loaded_after_the_state_gets_a_warning():
    model, optimizer, gossip = wrap(mlp())
    take_steps(model, optimizer, DATA[:4])
    gossip.load_state_dict(gossip.state_dict())
    model.load_state_dict(mlp().state_dict())
    with pytest.warns(gs.ExperimentWarning, match="load the state of Decentralized last"):
        take_steps(model, optimizer, DATA[4:])


@pytest.mark.release
def test_recipe_of_pytorch_resumes_two_nodes_of_two_sharded_ranks(tmp_path):
    def script(rank):
        warnings.simplefilter("error", gs.ExperimentWarning)
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "shard"))
        data = list(batches(rank, 9))

        def start():
            return wrap(shard(mlp(), mesh["shard"]), gs.strategies.GradientTracking(), group=mesh["node"])

        whole, optimizer, gossip = start()
        with gossip:
            take_steps(whole, optimizer, data)

        model, optimizer, gossip = start()
        with gossip:
            take_steps(model, optimizer, data[:5])
            with gossip.mean_model():
                mean = {name: p.full_tensor() for name, p in get_model_state_dict(model).items()}
                dcp.save({"app": AppState(model, optimizer, gossip)}, checkpoint_id=tmp_path / "app")
            dcp.async_save({"gossip": gossip}, checkpoint_id=tmp_path / "gossip").result()

        for name in ("app", "gossip"):
            model, optimizer, gossip = start()
            with gossip:
                parts = {"app": AppState(model, optimizer, gossip), "gossip": gossip}
                dcp.load({name: parts[name]}, checkpoint_id=tmp_path / name)
                assert gossip.step == 5
                take_steps(model, optimizer, data[5:])
            assert torch.equal(predict(model), predict(whole)), name

        unsharded = mlp().state_dict()
        dcp.load({"app": {"model": unsharded}}, checkpoint_id=tmp_path / "app")
        torch.testing.assert_close(dict(unsharded), mean, rtol=0, atol=0)

        gossip = start()[2]
        state = gossip.state_dict()
        state[f"rank_{rank ^ 1}"] = state.pop(f"rank_{rank}")
        dist.barrier()
        with pytest.raises(gs.ConfigError, match=f"it has the shard of rank_{rank ^ 1}"):
            gossip.load_state_dict(state)

    run_on_ranks(4, script)
