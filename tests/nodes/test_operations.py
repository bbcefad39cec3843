"""Each operation of the nodes, against values computed by hand."""

import copy
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn

from gossipsim.nodes.buffers import list_running_statistics
from gossipsim.nodes.rows_mark import RowsMark
from gossipsim.optim.constraints import Linf
from tests.nodes.small import (
    CENTERS,
    MIDDLE,
    MOMENTUM,
    SGD,
    SIZES,
    NoisyPoint,
    assert_values,
    in_middle,
    make_nodes,
)


def test_oracles_give_the_derivatives_and_count_batches():
    nodes = make_nodes()
    assert_values(nodes.grad(), -CENTERS)
    assert nodes.has_open_step
    assert_values(nodes.losses()[:, 0], [7, 28, 84.5])
    assert_values(nodes.grad(at=3 * CENTERS, data="shard"), 2 * CENTERS)
    assert_values(nodes.loss(data="shard"), [7, 28, 84.5])
    assert_values(nodes.hvp(CENTERS), CENTERS)
    assert nodes.gradient_evals == 3 + 6
    assert nodes.objective.counts.tolist() == [[1, 1], [2, 1], [3, 1]]
    assert (nodes.used, nodes.oracle_requests, nodes.step) == ({"grad", "loss", "hvp", "task's loss"}, 4, 0)


def test_validation_set_is_dealt_like_the_shards_unless_each_node_has_one():
    nodes = make_nodes(task={"val_shards": [torch.tensor([k]) for k in (11, 0, 2)]})
    assert_values(nodes.loss(data="val"), [84.5, 7, 28])
    nodes = make_nodes(task={"val_shards": [torch.arange(12)]})
    assert [nodes.objective.count_samples(k, "val") for k in range(3)] == SIZES


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda nodes: nodes.apply(CENTERS[:2]), "G must be"),
        (lambda nodes: nodes.loss(at=CENTERS[:2]), "at must be"),
        (lambda nodes: nodes.loss(data="test"), "data must be"),
        (lambda nodes: nodes.lmo(CENTERS), "no bounded"),
        (lambda nodes: nodes.record("", [1, 2, 3]), "non-empty"),
        (lambda nodes: nodes.only(MIDDLE[:2]), "a flag per hosted node"),
        (lambda nodes: nodes.split(CENTERS[:, :2]), "3 columns"),
    ],
)
def test_invalid_argument_is_refused(call, message):
    with pytest.raises(ValueError, match=message):
        call(make_nodes())


def test_task_without_a_gradient_has_only_a_loss():
    nodes = make_nodes(task={"has_gradient": False})
    assert_values(nodes.loss(), [7, 28, 84.5])
    with pytest.raises(ValueError, match="no gradient"):
        nodes.grad()


@pytest.mark.parametrize("step", [lambda nodes: nodes.descend(), lambda nodes: nodes.apply(nodes.grad())])
def test_step_moves_only_the_chosen_nodes(step):
    nodes = make_nodes()
    nodes.keeps_loss = Mock(return_value=True)
    with nodes.only(torch.tensor(MIDDLE)):
        step(nodes)
        nodes.keeps_loss.assert_called_once_with(1)
        assert_values(nodes.grad(), in_middle(-CENTERS / 2))
        assert nodes.any(torch.tensor(MIDDLE))
        assert not nodes.any(torch.tensor(~MIDDLE))
    assert_values(nodes.X, in_middle(CENTERS / 2))
    assert (nodes.step, nodes.finiteness.step, nodes.has_applied) == (1, 2, True)


def test_writes_to_absent_nodes_are_undone():
    nodes = make_nodes()
    with nodes.without(~MIDDLE):
        nodes.X[:] = CENTERS
        nodes.rows("new")[:] = CENTERS
    assert_values(nodes.X, in_middle(CENTERS))
    assert_values(nodes.rows("new"), in_middle(CENTERS))


def test_local_epochs_are_one_step():
    nodes = make_nodes()
    assert nodes.repeat_epochs(nodes.descend, 1).tolist() == [[1], [2], [3]]
    assert_values(nodes.X, CENTERS * torch.tensor([[1 / 2], [3 / 4], [7 / 8]]))
    assert (nodes.step, nodes.finiteness.step) == (1, 2)


def test_query_after_apply_begins_a_step_only_if_an_update_follows():
    nodes = make_nodes()
    nodes.between_steps = Mock()
    nodes.loss()
    assert nodes.has_open_step
    nodes.descend()
    nodes.loss()
    assert nodes.between_steps.call_count == 0
    nodes.end_step()
    assert nodes.between_steps.call_count == 1


def test_oracles_of_a_step_share_draws_and_update_buffers_once():
    plain = make_nodes(NoisyPoint)
    nodes = make_nodes(NoisyPoint)
    for step in (1, 2):
        G = plain.grad()
        assert_values(nodes.loss(), G.square().sum(1) / 2)
        with nodes.only(MIDDLE):
            assert_values(nodes.grad(), in_middle(G))
        assert_values(nodes.grad(), G)
        assert_values(nodes.loss(), G.square().sum(1) / 2)
        plain.apply(G)
        nodes.descend()
        assert_values(nodes.X, plain.X)
        assert_values(nodes.read_buffers(), [[step]] * 3)


def test_first_loss_stands_in_for_a_missing_gradient():
    plain = make_nodes(NoisyPoint)
    nodes = make_nodes(NoisyPoint)
    plain.grad()
    plain.end_step()
    nodes.loss(data="val")
    nodes.loss()
    nodes.loss(at=CENTERS)
    nodes.end_step()
    assert_values(nodes.losses(), plain.losses())
    assert_values(nodes.read_buffers(), [[1]] * 3)
    assert_values(nodes.grad(), plain.grad())


def test_loss_does_not_stand_in_after_its_round_or_after_a_gradient():
    nodes = make_nodes(NoisyPoint)
    nodes.loss()
    nodes.round = 1
    nodes.end_step()
    assert not nodes.read_buffers().any()
    nodes.loss(at=CENTERS)
    G = nodes.grad()
    nodes.end_step()
    assert_values(nodes.losses()[:, 0], G.square().sum(1) / 2)


def test_next_batch_renews_only_the_samples_of_the_chosen_nodes():
    nodes = make_nodes(NoisyPoint)
    G = nodes.grad()
    with nodes.only(MIDDLE):
        nodes.next_batch()
    assert (nodes.grad() != G).any(1).tolist() == MIDDLE.tolist()


def test_only_changing_persistent_buffers_travel():
    nodes = make_nodes(NoisyPoint)
    assert (nodes.shared_buffers, nodes.buffer_width, nodes.buffer_bytes) == (["passes"], 1, 8)
    nodes.write_buffers(torch.tensor([1.6]))
    with nodes.only(MIDDLE):
        nodes.write_buffers(CENTERS[:, 1:2])
    assert_values(nodes.read_buffers(), [[2], [4], [2]])
    assert make_nodes().read_buffers().shape == (3, 0)


def test_frozen_normalization_has_no_running_statistics():
    model = nn.Sequential(nn.BatchNorm1d(2), nn.BatchNorm1d(2).eval())
    assert list_running_statistics(model) == ["0.running_mean", "0.running_var", "0.num_batches_tracked"]
    assert len(list_running_statistics(model.eval())) == 6


@pytest.mark.parametrize("optimizer", [MOMENTUM, partial(torch.optim.Adagrad, initial_accumulator_value=1.0)])
def test_reset_gives_the_chosen_nodes_a_new_optimizer(optimizer):
    nodes = make_nodes(optimizer=optimizer)
    nodes.descend()
    first = nodes.X.clone()
    nodes.X.zero_()
    with nodes.only(MIDDLE):
        nodes.reset_optimizers()
    nodes.descend()
    assert (first == nodes.X).all(1).tolist() == MIDDLE.tolist()


def test_learning_rates_follow_the_schedule():
    nodes = make_nodes(schedule=partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.5))
    nodes.step_schedulers()
    assert_values(nodes.learning_rates(), torch.full((3, 3), 0.25))


def test_state_has_its_type_and_size():
    nodes = make_nodes(optimizer=MOMENTUM)
    assert not nodes.has_state
    nodes.server("x")
    assert nodes.has_state
    nodes.rows("Y")
    nodes.rows("flags", 2, torch.int8)
    nodes.descend()
    assert nodes.state_bytes() == (24 + 72 + 6, 72)


def test_random_numbers_depend_on_node_round_and_name():
    nodes = make_nodes()
    reversed_nodes = make_nodes(streams=[2, 1, 0])
    own = nodes.rand("a")
    assert_values(reversed_nodes.rand("a"), own.flip(0))
    assert_values(reversed_nodes.uniform("a", 0), nodes.uniform("a", 0)[[2, 1, 0]])
    draws = [own, nodes.rand("a", shared=True), nodes.rand("b")]
    nodes.round = 1
    assert len(torch.cat([*draws, nodes.rand("a")]).unique()) == 3 + 1 + 3 + 3


def test_checkpoint_restores_all_state():
    nodes, resumed = (make_nodes(NoisyPoint, MOMENTUM, task={"constraint": Linf(1.0)}) for _ in range(2))
    outer = nodes.outer_optimizers(lambda model: SGD(model.parameters(), lr=0.125))
    resumed_outer = resumed.outer_optimizers(lambda model: SGD(model.parameters()))
    nodes.descend()
    nodes.rows("Y")[:] = nodes.lmo(CENTERS)
    nodes.server("x")[:] = CENTERS[0]
    with nodes.only(MIDDLE):
        nodes.record("loss", [1, 2, 3])
        nodes.loss()
    G = nodes.grad()
    held = resumed.server("x")

    resumed.load_state_dict(*copy.deepcopy((nodes.state_dict(), nodes.node_states())))
    assert (resumed.step, resumed.finiteness.step) == (1, 2)
    assert resumed_outer[2].optimizer.param_groups[0]["lr"] == outer[2].optimizer.param_groups[0]["lr"]
    assert resumed.records.take() == [("loss", 1, 2)]
    assert resumed.oracle_calls.tolist() == [[2, 0]] * 3
    assert resumed.objective.counts[:, 0].tolist() == [0, 1, 0]
    assert_values(held, CENTERS[0])
    assert_values(resumed.rows("Y"), -CENTERS.sign())
    assert_values(resumed.grad(), G)
    nodes.repeat(nodes.descend, 2)
    resumed.repeat(resumed.descend, 2)
    assert_values(resumed.X, nodes.X)


def count_work(work, **recipe):
    nodes = make_nodes(**recipe)
    clock = Mock()
    nodes.charge_work_to(clock)
    work(nodes)
    calls = clock.meter_pass.call_args_list
    return sum((call.args[0] for call in calls), np.zeros(3)).tolist(), clock.meter_step.call_count


def test_work_costs_its_samples_in_batches():
    class Twice(torch.optim.SGD):
        def step(self, closure):
            closure()
            closure()

    def take_event(nodes):
        with nodes.only(MIDDLE, events=True):
            nodes.descend()

    assert count_work(lambda nodes: nodes.descend()) == ([1, 1, 1], 1)
    assert count_work(lambda nodes: nodes.loss(data="val")) == ([1, 2, 3], 0)
    assert count_work(lambda nodes: nodes.repeat_epochs(nodes.descend, 1), batch_size=4) == ([1, 1, 1.5], 2)
    assert count_work(take_event) == ([0, 1, 0], 1)
    nodes = make_nodes(optimizer=Twice)
    nodes.descend()
    assert count_work(lambda nodes: nodes.descend(), optimizer=Twice) == ([nodes.gradient_evals / 3] * 3, 1)


def test_mark_sees_equal_writes_and_writes_through_numpy():
    nodes = make_nodes()
    mark = RowsMark(nodes)
    assert not mark.has_write()
    nodes.X.zero_()
    assert (mark.has_write(), mark.has_change()) == (True, False)
    mark = RowsMark(nodes)
    nodes.X.numpy()[1] = 1
    assert mark.has_write()
