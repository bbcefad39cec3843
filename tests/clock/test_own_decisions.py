"""A line search in which each node decides for itself: its counts and times equal numpy's, in any layout."""

import numpy as np
import pytest
import torch

import gossipsim as gs
from tests import helpers
from tests.laws.grids import check_layout

CURVATURES = [1.0, 3.0, 40.0, 9.0]
STEPS = 3


class Backtracking:
    claims = {"oracle": "gradient"}  # noqa: RUF012

    def init(self, nodes, mix):
        pass

    def is_too_long(self, nodes, G, before, step):
        return nodes.loss(at=nodes.X - step * G) > before - step[:, 0] * G.square().sum(1) / 2

    def search(self, nodes, G, before, step):
        too_long = torch.ones(len(nodes), dtype=torch.bool)
        while nodes.any(too_long):
            with nodes.only(too_long):
                too_long = too_long & self.is_too_long(nodes, G, before, step)
            step[too_long] /= 2

    def round(self, nodes, mix):
        G = nodes.grad()
        step = torch.full_like(G[:, :1], 0.9)
        self.search(nodes, G, nodes.loss(), step)
        nodes.X[:] = mix(nodes.X - step * G)


class SearchesPerProcess(Backtracking):
    def search(self, nodes, G, before, step):
        while (too_long := self.is_too_long(nodes, G, before, step)).any():
            step[too_long] /= 2


def minimize(strategy, **settings):
    functions = [lambda x, c=c: c * x.square().sum() / 2 for c in CURVATURES]
    x0 = torch.ones(2, dtype=torch.float64)
    links = gs.network.Links(compute=1.0)
    (run,) = gs.minimize(functions, x0, strategy=strategy, steps=STEPS, links=links, new=True, **settings).runs
    assert run.status == "complete", run.error
    return run


@pytest.fixture(autouse=True)
def _in_a_folder_of_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 3])
def test_each_node_pays_for_its_own_search(processes):
    run = minimize(Backtracking(), processes=processes, topology="complete", lr=1.0)
    halvings = np.ceil(np.log2(0.9 * np.array(CURVATURES))).clip(min=0)  # Armijo's rule accepts steps up to 1/c
    assert run.last["function_evals"] == STEPS * (halvings + 2).sum()
    assert run.last["sim_time"] == STEPS * (halvings.max() + 3)
    assert not any("processes" in warning for warning in run.summary["warnings"])


@pytest.mark.slow
def test_search_of_one_node_has_the_same_results_with_a_process_that_hosts_none(tmp_path):
    experiment = helpers.config(strategy=f"{__name__}.Backtracking", grid={"network.nodes": [1, 2]})
    check_layout(experiment, 2, tmp_path)


@pytest.mark.slow
def test_search_that_depends_on_the_processes_gets_a_warning():
    run = minimize(SearchesPerProcess(), processes=2, lr=1.0)
    assert any("function_evals" in warning and "nodes.any" in warning for warning in run.summary["warnings"])


def test_closures_of_a_line_search_take_simulated_time():
    def function(x):
        return (x - 3).square().sum() + x.pow(4).sum()

    links = gs.network.Links(compute=1.0)
    settings = {"optimizer": torch.optim.LBFGS, "strategy": "LocalThenGossip", "steps": 2, "links": links}
    (run,) = gs.minimize(function, torch.zeros(2), **settings).runs
    assert run.last["sim_time"] == run.last["gradient_evals"] > 4


@pytest.mark.slow
def test_mask_of_another_length_is_refused():
    class WrongMask(Backtracking):
        def round(self, nodes, mix):
            nodes.only(torch.ones(3, dtype=torch.bool))

    with pytest.raises(ValueError, match=r"only: expected \(4,\), a flag per hosted node, not \(3,\)"):
        minimize(WrongMask(), lr=1.0, on_error="raise")
