"""Compressed messages to a server and compressed all-reduces, held to recursions in numpy."""

import numpy as np
import pytest

import gossipsim
from gossipsim import testing
from tests import helpers
from tests.oracles.federated import ETA, START, N, drawn, everyone, gradient, play, spec
from tests.oracles.quadratics import D, optimum
from tests.subjects import experiment

K, ROUNDS, LOCAL_STEPS = 2, 20, 2
TOP_K = helpers.spec("gossipsim.compression.TopK", k=K)
PAYLOAD, ROW = K * (8 + 4), D * 8


def top_k(X):
    kept = np.argsort(-np.abs(X), axis=1, kind="stable")[:, :K]
    Q = np.zeros_like(X)
    np.put_along_axis(Q, kept, np.take_along_axis(X, kept, axis=1), axis=1)
    return Q


def send(updates, errors, S, feedback):
    messages = top_k(updates + errors)
    if feedback:
        errors[S] += (updates - messages)[S]
    return messages[S].mean(0)


def all_reduce(feedback):
    x, errors = np.full(D, START), np.zeros((N, D))
    for t in range(ROUNDS * LOCAL_STEPS):
        x = x - ETA * send(gradient(np.tile(x, (N, 1))), errors, everyone(t), feedback)
    return x


def federated(feedback, share=1.0, momentum=0.0, lr=1.0, corrects=False, decay=1.0):
    """FedAvg; DiLoCo with an outer `lr` and `momentum`; SCAFFOLD if it `corrects`."""
    x, m, errors, c_i = np.full(D, START), np.zeros(D), np.zeros((N, D)), np.zeros((N, D))
    for t in range(ROUNDS):
        S, X, gradients = drawn(t, share, everyone(t)), np.tile(x, (N, 1)), []
        for _ in range(LOCAL_STEPS):
            gradients.append(gradient(X))
            X = X - ETA * (gradients[-1] - c_i + c_i.mean(0))
        c_i[S] += corrects * top_k(np.mean(gradients, axis=0) - c_i)[S]
        errors[S] *= decay
        outer_gradient = -send(X - x, errors, S, feedback)
        m = momentum * m + outer_gradient
        x = x - lr * (outer_gradient + momentum * m)
    return x


LOCAL = {"local_steps": LOCAL_STEPS}
CASES = {
    "AllReduce": ({}, all_reduce, ROUNDS * LOCAL_STEPS * N * (N - 1) * PAYLOAD),
    "AllReduce ring": ({"collective": "ring"}, all_reduce, ROUNDS * LOCAL_STEPS * N * (N - 1) * PAYLOAD),
    "AllReduce server": ({"collective": "server"}, all_reduce, ROUNDS * LOCAL_STEPS * N * (PAYLOAD + ROW)),
    "FedAvg": (LOCAL | {"participation": 0.6}, lambda ef: federated(ef, 0.6), ROUNDS * 3 * (PAYLOAD + ROW)),
    "DiLoCo": (LOCAL, lambda ef: federated(ef, momentum=0.9, lr=0.7), ROUNDS * N * (PAYLOAD + ROW)),
    "SCAFFOLD": (
        LOCAL | {"participation": 0.6},
        lambda ef: federated(ef, 0.6, corrects=True),
        ROUNDS * 3 * 2 * (PAYLOAD + ROW),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("feedback", [False, True], ids=["plain", "error feedback"])
@pytest.mark.parametrize("case", CASES)
def test_compressed_trajectory_and_bytes_match_the_recursion(case, feedback, tmp_path):
    params, recursion, nbytes = CASES[case]
    strategy = spec(case.split()[0], **params, error_feedback=feedback)
    run = play(tmp_path, strategy, ROUNDS * LOCAL_STEPS, compression=TOP_K)
    assert np.abs(run.parameters() - recursion(feedback)).max() <= 1e-10
    assert run.last["bytes_sent"] == nbytes


@pytest.mark.release
def test_compressed_scaffold_reaches_the_optimum(tmp_path):
    run = play(tmp_path, spec("SCAFFOLD", local_steps=1, error_feedback=True), 1500, compression=TOP_K)
    assert np.abs(run.parameters() - optimum(N)).max() <= 1e-8


@pytest.mark.slow
def test_compressed_uplink_obeys_the_laws():
    config = experiment("MLP, stochastic Frank-Wolfe", nodes=4)
    config["strategy"] = spec("SCAFFOLD", **CASES["SCAFFOLD"][0], error_feedback=True)
    config["network"]["compression"] = helpers.spec("gossipsim.compression.RandK", fraction=0.3)
    testing.traffic(config, processes=(1, 2))
    testing.resume(config)
    testing.degenerate(config)


def test_error_feedback_without_compression_warns(tmp_path):
    with pytest.warns(
        gossipsim.ExperimentWarning, match="error_feedback: has no effect, because no message is compressed"
    ):
        play(tmp_path, spec("FedAvg", error_feedback=True), 2)


@pytest.mark.slow
def test_only_the_errors_of_senders_decay(tmp_path):
    strategy = spec("DiLoCo", **LOCAL, participation=0.6, error_feedback=True, error_decay=0.5)
    run = play(tmp_path, strategy, ROUNDS * LOCAL_STEPS, compression=TOP_K)
    assert np.abs(run.parameters() - federated(True, 0.6, momentum=0.9, lr=0.7, decay=0.5)).max() <= 1e-10


def test_error_decay_needs_error_feedback():
    with pytest.raises(ValueError, match="error_decay needs error_feedback"):
        gossipsim.strategies.DiLoCo(error_decay=0.9)
