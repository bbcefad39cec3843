"""The protocol, the table of winners and the labels of joins keep each value with its part."""

from pathlib import Path

import pytest
import torch

import gossipsim as gs
from gossipsim.results import Results, Run
from gossipsim.results.report.typesetting import write_paper_tables

GRIDS = {
    "plain": [{"lr": 0.2}, {"lr": 0.1}],
    "ours": [{"lr": lr, "strategy.beta": beta} for lr in (0.1, 0.2) for beta in (0.5, 0.25)],
}


def build_study(folder: Path, sizes: int) -> Results:
    """The first candidate wins. With "ours" on 2 nodes, it diverges on one of three final seeds."""
    runs = []
    for nodes in range(2, 2 + sizes):
        for name, grid in GRIDS.items():
            swept = {"strategy": {"class": "a.B", "name": name}, "network.nodes": nodes}
            for index, params in enumerate(grid):
                labels = {"task": "T", "model": "M", "optimizer": str(index), "cell": f"strategy={name}, nodes={nodes}"}
                for seed in (100,) if index else (100, 0, 1, 2):
                    status = "diverged" if (name, nodes, seed) == ("ours", 2, 1) else "complete"
                    run = Run(
                        folder / f"runs/T/M/{len(runs)}",
                        "",
                        seed,
                        labels,
                        swept,
                        status,
                        tuned={"optimizer": "SGD", "params": params},
                        history=[{"step": 1, "val_loss": 1.0 + index}],
                        stage="tuning" if seed == 100 else "final",
                    )
                    runs.append(run)
    return Results(folder, runs, swept=list(swept))


@pytest.mark.parametrize(("sizes", "between"), [(1, ", "), (5, " to ")])
def test_protocol_names_the_part_of_each_value_and_lost_seeds(tmp_path: Path, sizes: int, between: str) -> None:
    text = build_study(tmp_path, sizes).protocol()
    assert f"tried lr = 0.1{between}0.2 for SGD; beta = 0.25{between}0.5 for the strategy ours." in text
    assert text.endswith(f"leave out seeds of SGD with ours{', nodes=2' * (sizes > 1)} (1 of 3 diverged).")


def test_table_of_winners_has_every_cell_of_a_large_study(tmp_path: Path) -> None:
    write_paper_tables(build_study(tmp_path, 5))
    rows = (tmp_path / "tables/winners.md").read_text().splitlines()[2:]
    assert len(rows) == 5 * 3
    assert rows[0] == "| SGD with plain, nodes=2 | 2 | lr | 0.2 | 0.1, 0.2 |"
    assert rows[2] == "| SGD with ours, nodes=2 (seeds: 1 of 3 diverged) | 4 | strategy.beta | 0.5 | 0.25, 0.5 |"
    assert (tmp_path / "tables/winners.tex").read_text().count("strategy.beta & 0.5 & 0.25, 0.5") == 5


class Damped:
    def __init__(self, beta: float) -> None:
        self.beta = beta

    def init(self, nodes, mix) -> None:
        pass

    def round(self, nodes, mix) -> None:
        nodes.apply(nodes.grad())
        nodes.X[:] = nodes.X + self.beta * (mix(nodes.X) - nodes.X)


def minimize(**options) -> Results:
    functions = [lambda x: (x - 1).square().sum()] * 2
    return gs.minimize(functions, torch.zeros(2), steps=2, processes=1, engine="loop", **options)


@pytest.mark.slow
def test_joined_objects_keep_their_arguments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    joined = gs.load(*(minimize(lr=0.1, strategy=Damped(beta)).directory for beta in (0.5, 0.25)))
    assert [cell.labels["cell"] for cell in joined.cells] == ["strategy=Damped(beta=0.5)", "strategy=Damped(beta=0.25)"]


@pytest.mark.slow
def test_progress_names_the_stages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    minimize(lr=gs.tune(0.01, 0.02), selection={"metric": "train_loss", "seeds": [100], "widen": 1})
    stages = [line.split()[1:3] for line in "".join(capsys.readouterr()).splitlines() if line.startswith("stage: ")]
    assert stages == [["tuning,", "which"], ["tuning", "further"], ["final", "runs,"]]
