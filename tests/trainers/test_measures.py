"""The evaluator and its helpers on given rows, against the formulas in plain PyTorch."""

import math
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cosine_similarity, cross_entropy

from gossipsim.engines.finiteness import Cause
from gossipsim.engines.layout import RowLayout
from gossipsim.trainers import adapter_error, batch_metrics, consensus, metrics
from gossipsim.trainers.buffers import combine_buffers, read_node_buffers
from gossipsim.trainers.callbacks import EMA_ROWS
from gossipsim.trainers.consensus import ConsensusState
from gossipsim.trainers.evaluation import Evaluator
from gossipsim.trainers.merging import list_batch_norms
from gossipsim.trainers.outputs import join_outputs
from gossipsim.world import World
from tests.helpers import DIGITS
from tests.trainers.runs import build_run


class Linear(nn.Linear):
    def __init__(self):
        super().__init__(64, 10)

    def forward(self, inputs):
        return super().forward(inputs.flatten(1))


def draw(*shape):
    return torch.randn(shape, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


def build_evaluator(options=None, **changes):
    run = build_run(options or {}, task=DIGITS, model=f"{__name__}.Linear")
    run.nodes.X[:] = draw(4, 650)
    return Evaluator(run.nodes, replace(run.evaluator.plan, **changes))


def compute_loss(row, inputs, labels):
    return cross_entropy(inputs.flatten(1) @ row[:640].view(10, 64).T + row[640:], labels)


@pytest.mark.parametrize(("batch_size", "kept_outputs"), [(None, 1000), (16, 1000), (7, 15)])
def test_metrics_cover_the_honest_nodes_however_the_work_is_divided(monkeypatch, batch_size, kept_outputs):
    monkeypatch.setattr(metrics, "MAX_OUTPUT_BYTES", 80 * kept_outputs)
    monkeypatch.setattr(consensus, "MAX_DIFFERENCES", 100 * kept_outputs)
    evaluator = build_evaluator(honest=np.arange(4) > 0, batch_size=batch_size, measures_optimality=True, local_eval=2)
    plan = evaluator.plan
    rows = evaluator.nodes.X[1:]
    mean = rows.mean(0).requires_grad_()
    inputs, labels = plan.train
    loss = sum(compute_loss(mean, inputs[shard], labels[shard]) for shard in plan.shards[1:]) / 3
    loss.backward()
    own = [compute_loss(row, *plan.held_out["val"]) for row in rows[:2]]
    expected = {
        "train_loss": loss,
        "grad_norm": mean.grad.norm(),
        "val_loss": compute_loss(mean, *plan.held_out["val"]),
        "local_val_loss_mean": sum(own) / 2,
        "local_val_loss_worst": max(own),
        "consensus": (rows - mean).square().sum() / 3,
    }
    state = ConsensusState(evaluator.reported)
    record = evaluator.all_metrics(state, evaluator.held_out.local_metrics(state))
    for name, value in expected.items():
        assert record[name] == pytest.approx(value.item(), rel=1e-12), name
    assert evaluator.describe_models() == {"evaluated_nodes": {"local": 2, "own": 3}}
    assert any("too much memory" in warning for warning in evaluator.warnings) == (kept_outputs == 15)

    names = ["train_loss", "grad_norm", "val_loss"]
    selected = evaluator.selected_metrics([*names, "fw_gap", "feasibility", "val_f1", "rank"], state)
    assert selected == pytest.approx({name: record[name] for name in names} | {"rank": 10}, rel=1e-12)
    assert evaluator.warnings[-1] == "log: the task has no val_f1"


@pytest.mark.parametrize(
    ("options", "shared", "own"), [({"personal": "bias"}, slice(640), slice(640, None)), ({}, slice(None), slice(None))]
)
def test_personal_parameters_count_in_the_spread(options, shared, own):
    evaluator = build_evaluator(options, is_isolated=not options, local_eval=False)
    variances = evaluator.nodes.X.var(0, correction=0)
    record = evaluator.all_metrics(ConsensusState(evaluator.reported), {})
    assert record["consensus"] == pytest.approx(variances[shared].sum().item())
    assert record["personal_spread"] == pytest.approx(variances[own].sum().item())
    assert "which no node has" in evaluator.warnings[0]
    assert evaluator.describe_models() == {}


def test_the_first_non_finite_node_is_found_by_its_loss_or_its_row():
    run = build_run({})
    run.nodes.step_clock.step = 5
    assert ConsensusState(run.evaluator.reported).find_first_non_finite() is None
    run.nodes.X[1, 0] = math.inf
    assert ConsensusState(run.evaluator.reported).find_first_non_finite() == (1, 5, Cause.WEIGHTS)
    run.nodes.finiteness.since[3] = 2
    assert ConsensusState(run.evaluator.reported).find_first_non_finite() == (3, 2, Cause.LOSS)


def test_one_diverged_node_is_the_worst():
    summary = build_run({}).evaluator.summarize_local_metrics(
        {"local_val_loss": [1.0, math.nan], "local_val_accuracy": [0.5, None, 1.0]}
    )
    assert list(summary.values()) == pytest.approx([math.nan, math.nan, 0.75, 0.5], nan_ok=True)


def test_moving_average_decays():
    run = build_run({"ema": 0.75})
    run.nodes.X[:] = 4
    run.callbacks.on_start()
    run.nodes.X[:] = 8
    run.callbacks.on_step()
    assert run.nodes.rows(EMA_ROWS).unique().tolist() == [5]


@pytest.mark.parametrize(("step", "is_measured"), [(3, False), (4, True), (6, True)])
def test_drift_compares_the_updates_of_the_nodes_that_moved(step, is_measured):
    run = build_run({"log": {"drift": 4}})
    drift = run.evaluator.drift
    updates = draw(3, 5)
    run.nodes.X[:] = 1
    run.nodes.step_clock.step = step - 1
    drift.before_oracle()
    run.nodes.X[:3] += updates
    drift.after_update()
    run.nodes.step_clock.step = step
    expected = {
        "drift_cosine": cosine_similarity(updates, updates.mean(0)[None]).mean().item(),
        "drift_norm": (updates.mean(0).norm() / updates.norm(dim=1).mean()).item(),
    }
    assert drift.current_values() == pytest.approx(expected if is_measured else {})


@pytest.mark.parametrize("width", [2, 9])
@pytest.mark.parametrize("nodes_per_block", [1, 2, 3])
def test_adapter_error_compares_the_mean_product_with_the_product_of_means(monkeypatch, width, nodes_per_block):
    monkeypatch.setattr(adapter_error, "BLOCK_NUMBERS", 4 * width * nodes_per_block)
    model = nn.ParameterList([torch.zeros(2, width), torch.zeros(width, 2)])
    monkeypatch.setattr(adapter_error, "iter_factors", lambda model: [(*model, 3.0)])
    nodes = SimpleNamespace(template=model, layout=RowLayout(model), world=World(4), X=draw(4, 4 * width))
    A, B = nodes.layout.stacked_views(nodes.X[1:])
    product = (B @ A).mean(0)
    expected = (product - B.mean(0) @ A.mean(0)).norm() / product.norm()
    assert adapter_error._compute_error(nodes, np.arange(4) > 0) == pytest.approx(expected.item())
    nodes.X.zero_()
    assert adapter_error._compute_error(nodes, None) is None


def test_adapter_error_forms_no_product_that_is_larger_than_the_factors(monkeypatch):
    monkeypatch.setattr(adapter_error, "BLOCK_NUMBERS", 1)
    B, A = draw(4, 40, 2), draw(4, 2, 40)
    blocks = adapter_error._collect_factors(World(4), B, A, np.ones(4, dtype=bool))
    monkeypatch.delattr(torch, "einsum")  # it forms the product
    _, total = adapter_error._measure_layer(blocks, 4)
    assert total == pytest.approx((B @ A).sum(0).square().sum().item())


def test_mean_buffers_take_integers_from_the_first_node_of_the_mask():
    values = [([9.0, 9], 9), ([1.0, 2], 3), ([3.0, 6], 7)]
    by_node = [{"mean": torch.tensor(mean), "count": torch.tensor(count)} for mean, count in values]
    buffers = combine_buffers(World(3), by_node, ["mean", "count"], np.arange(3) > 0)
    assert [value.tolist() for value in buffers.values()] == [[2, 4], 3]
    assert read_node_buffers({"beside.same": np.array([1]), "beside.own": np.array([2, 3])}, 1) == {"same": 1, "own": 3}


@pytest.mark.parametrize("mask", [None, np.array([True, False, True])])
def test_mean_buffers_keep_equal_and_infinite_entries(mask):
    rows = torch.tensor([[0.1, -np.inf, np.inf, 1], [0.1, -np.inf, 0, 2], [0.1, -np.inf, 0, 3]], dtype=torch.float64)
    buffers = combine_buffers(World(3), [{"bounds": row} for row in rows], ["bounds"], mask)
    assert buffers["bounds"].tolist() == [0.1, -np.inf, np.inf, 2]


def test_batch_norms_without_momentum_or_in_evaluation_mode_are_frozen():
    model = nn.Sequential(nn.BatchNorm1d(1), nn.BatchNorm1d(1, momentum=0), nn.BatchNorm1d(1).eval(), nn.ReLU())
    assert list_batch_norms(model) == (["0"], ["1", "2"])


def test_outputs_are_joined_along_their_samples_and_other_numbers_are_averaged():
    parts = [(torch.ones(2, n), torch.tensor(float(n)), torch.tensor(n), "text") for n in (3, 1)]
    by_sample, *others = join_outputs(parts, [3, 1])
    assert by_sample.shape == (2, 4)
    assert others == [2.5, 3, "text"]


def test_batches_of_one_width_are_joined_until_the_memory_is_used(monkeypatch):
    monkeypatch.setattr(batch_metrics, "MAX_OUTPUT_BYTES", 24)
    shapes = [(2, 3)] * 3 + [(2, 1)] + [(1, 1)] * 2  # the last two do not have a row per target
    joined = batch_metrics._join_batches((torch.ones(shape), torch.ones(2)) for shape in shapes)
    assert [output.shape for output, _ in joined] == [(4, 3), (2, 3), (2, 1), (1, 1), (1, 1)]
