"""Verdicts for histories whose right answer is known by construction."""

import numpy as np
import pytest

from gossipsim.results.convergence import Evidence

K = np.arange(21)
FAST = 0.4**K
ONE = np.ones(len(K))


def judge(unit=1.0, *, epsilon=2.2e-16, has_objective=True, tol=None, has_estimates=False, **columns):
    columns = {"step": 50 * K, "consensus": 0 * K} | columns
    history = [{name: values[k] for name, values in columns.items()} for k in K]
    for record in history:
        for name, value in record.items():
            if name != "step" and value is not None:
                record[name] = value * (unit**2 if name == "consensus" else unit)
    return Evidence(history, unit, epsilon, has_objective, tol and tol * unit, has_estimates).judge()


CASES = {
    "linear rate": ("converged", {"train_loss": FAST**2, "grad_norm": FAST}),
    "other units": ("converged", {"train_loss": 1e12 * FAST**2, "grad_norm": 1e12 * FAST}),
    "tiny units": ("still improving", {"train_loss": 1e-12 * 0.9**K, "grad_norm": 1e-12 * 0.95**K}),
    "flat direction": ("still improving", {"train_loss": 0.01**K + 1 - 1e-12 * K, "grad_norm": 0.1**K + 1e-7}),
    "float32": ("converged", {"train_loss": 1 + FAST**2, "grad_norm": FAST + 5e-6, "epsilon": 1.2e-7}),
    "drift": ("converged", {"train_loss": 1 + 0.01**K, "grad_mapping": 0.01**K + 5e-6 * K, "epsilon": 1.2e-7}),
    "left the minimum": ("stalled", {"train_loss": 0.01**K + (K > 15) / 2, "grad_norm": 0.1**K + (K > 15)}),
    "kink": ("stalled", {"train_loss": 0.1**K + 0.01 * (K % 3), "grad_norm": 1.0 + 0 * K}),
    "kink with optimum": ("converged", {"train_loss": FAST, "suboptimality": FAST, "grad_norm": 1.0 + 0 * K}),
    "wrong optimum": ("still improving", {"train_loss": 0.9**K, "suboptimality": 0.9**K - 0.5, "grad_norm": 0.9**K}),
    "no measure": ("still improving", {"train_loss": FAST}),
    "nodes disagree": ("still improving", {"train_loss": FAST**2, "grad_norm": FAST, "consensus": 0.1 + 0 * K}),
    "plateau above the start": ("worse than its start", {"train_loss": 2 - FAST, "grad_norm": 1 + FAST}),
    "stationary above the start": ("converged", {"train_loss": 2 - FAST, "grad_norm": FAST}),
    "unknown penalty": ("converged", {"train_loss": 2 - FAST, "grad_mapping": FAST, "has_objective": False}),
    "small gap": ("converged", {"train_loss": FAST, "fw_gap": FAST}),
    "large gap": ("still improving", {"train_loss": 1 / (K + 1), "fw_gap": 1 / (K + 1)}),
    "gap was small": ("converged", {"train_loss": 0.01**K, "fw_gap": 0.01**K + (K > 15) / 2}),
    "estimate of the gap was small": (
        "still improving",
        {"train_loss": 0.01**K, "fw_gap": 0.01**K + (K > 15) / 2, "has_estimates": True},
    ),
    "loss rose after a small gap": ("stalled", {"train_loss": 0.01**K + (K > 15) / 2, "fw_gap": 0.01**K + (K > 15)}),
    "negative gap": ("still improving", {"train_loss": FAST, "fw_gap": -FAST}),
    "negative gap within tol": ("still improving", {"train_loss": FAST, "fw_gap": -FAST, "tol": 1e-3}),
    "infeasible": ("still improving", {"train_loss": FAST, "fw_gap": FAST, "feasibility": 0.1 + 0 * K}),
    "only the start infeasible": ("converged", {"train_loss": [-5, *FAST[1:]], "fw_gap": [-3, *FAST[1:]]}),
    "start below the bound of the gap": ("converged", {"train_loss": [-5, *FAST[1:]], "fw_gap": FAST}),
    "start within the gap": ("worse than its start", {"train_loss": 2 - FAST, "fw_gap": 3 * ONE}),
    "feasible start below a local minimum": (
        "worse than its start",
        {"train_loss": [-5, *FAST[1:]], "fw_gap": FAST, "feasibility": 0 * ONE},
    ),
    "tol reached": ("converged", {"train_loss": 0.8**K, "grad_norm": 0.9**K, "tol": 0.2}),
    "feasible within tol": ("converged", {"train_loss": FAST, "fw_gap": FAST, "feasibility": FAST, "tol": 1e-3}),
    "infeasible beyond tol": (
        "still improving",
        {"train_loss": FAST, "fw_gap": FAST, "feasibility": 0.1 + 0 * K, "tol": 1e-3},
    ),
    "tol missed": ("still improving", {"train_loss": FAST**2, "grad_norm": FAST, "tol": 1e-12}),
    "tol met exactly": ("converged", {"train_loss": FAST, "grad_norm": ONE, "tol": 1.0}),
    "exact optimum": ("converged", {"train_loss": ONE, "grad_norm": 0 * ONE}),
    "constant zero gradient": ("still improving", {"train_loss": FAST, "grad_norm": 0 * ONE}),
    "gradient at its rounding": ("converged", {"train_loss": 0.9**K, "grad_norm": 1e-3**K + 1e-15}),
    "gradient above its rounding": ("still improving", {"train_loss": 0.9**K, "grad_norm": 1e-3**K + 1e-14}),
    "gradient levels off early": ("stalled", {"train_loss": 1 + 1e-3**K, "grad_norm": 1e-3**K + 1e-9}),
    "only the measure falls": ("still improving", {"train_loss": ONE, "grad_norm": 0.99**K}),
    "measure hardly falls": ("stalled", {"train_loss": ONE, "grad_norm": 0.9999**K}),
    "loss rises by rounding": ("stalled", {"train_loss": 1 + 1e-16 * K, "grad_norm": ONE}),
    "loss falls by rounding": ("stalled", {"train_loss": 1 - 1e-16 * K, "grad_norm": ONE}),
    "loss stays zero": ("stalled", {"train_loss": 0 * ONE, "grad_norm": ONE}),
    "partial loss falls": ("stalled", {"train_loss": FAST, "grad_mapping": ONE, "has_objective": False}),
    "zero gap above the start": ("worse than its start", {"train_loss": 2 - FAST, "fw_gap": FAST, "tol": 1e-3}),
    "zero gap at the start": ("converged", {"train_loss": 0 * ONE, "fw_gap": 0 * ONE}),
    "gap at the rounding of the loss": ("converged", {"train_loss": ONE, "fw_gap": 1e-15 * (-1) ** K}),
    "gap negative by rounding": ("converged", {"train_loss": FAST, "fw_gap": 0.1**K - 1e-9}),
    "oracle maximizes": ("worse than its start", {"train_loss": [0, *ONE[1:]], "fw_gap": [-1, *(1e-12 * ONE[1:])]}),
    "slow after an infeasible start": (
        "still improving",
        {"train_loss": [-5, *(0.9 ** K[1:])], "fw_gap": [-3, *ONE[1:]]},
    ),
    "far from the optimum": ("still improving", {"train_loss": 0.9**K, "suboptimality": 0.9**K}),
    "infeasible by rounding": ("converged", {"train_loss": FAST, "fw_gap": FAST, "feasibility": 1e-9 * ONE}),
    "nodes nearly agree": ("converged", {"train_loss": FAST, "fw_gap": FAST, "consensus": 1e-5 * ONE}),
    "undefined gradient": ("stalled", {"train_loss": 1.0 + 0 * K, "grad_norm": [None] * len(K)}),
}


@pytest.mark.parametrize(("verdict", "columns"), CASES.values(), ids=CASES)
def test_verdict_of_a_history(verdict, columns) -> None:
    for unit in (1.0, 2.0**-40, 2.0**40):
        assert judge(unit, **columns) == verdict, unit
