"""A report can be sent to others without the folders of its author."""

import json
import re
from dataclasses import replace

import pytest
from matplotlib.figure import Figure

import gossipsim as gs
from gossipsim.results.files import write_json
from gossipsim.results.matching import select_figure_cells
from gossipsim.results.report import Provenance, build, hide_paths_in_labels
from gossipsim.results.report.figures.saving import Plot, save_plot
from gossipsim.results.report.page.reproduction import NeededFile, plan_reproduction
from gossipsim.spec.config import Figure as FigureConfig
from tests.helpers import config
from tests.results.in_memory import make_results, make_run


@pytest.mark.slow
def test_page_has_no_absolute_path(tmp_path):
    files = [tmp_path / "first.txt", tmp_path / "second.txt"]
    for file in files:
        file.write_text("0 1\n1 2\n2 3\n")
    grid = {"network.topology.params.path": list(map(str, files))}
    trainer = {"steps": 1, "engine": "loop"}
    settings = config(optimizer="SGD", topology="edge_list", trainer=trainer, grid=grid, workflow=str(tmp_path / "wf"))
    write_json(tmp_path / "sweep.json", settings | {"strategy": "FedAvg"})
    page = build(gs.run(tmp_path / "sweep.json"), figures=False).read_text()
    assert str(tmp_path)[:10] not in page  # labels are cut off
    assert "second.txt" in page
    assert len(re.findall(r"<li>sweep\.json:\d+: [^<]*has no effect", page)) == 1


def test_figure_has_the_key_but_not_the_command(tmp_path):
    plot = Plot(png=tmp_path / "loss.png", title="loss", task="", model="", section="curves", x="step")
    save_plot(Figure((1, 1)), plot, Provenance("gossipsim run /home/ada/sweep.json", "key", "1", "", {}))
    for file in map(plot.png.with_suffix, (".png", ".pdf", ".svg")):
        assert b"key key" in file.read_bytes()
        assert b"sweep.json" not in file.read_bytes()


def test_figure_still_selects_cells_by_an_absolute_path():
    settings = [{"task.params.path": f"/data/{name}.csv"} for name in "ab"]
    runs = [make_run({}, cell=str(k), swept=swept) for k, swept in enumerate(settings)]
    figure = FigureConfig(name="f", metric="loss", over="step", where=settings[1], lines=[{"where": settings[1]}])
    results = hide_paths_in_labels(make_results(*runs, figures=[figure]))
    assert select_figure_cells(results.figures[0], results.cells) == results.cells[1:]


@pytest.mark.parametrize(
    ("recorded", "commands", "files"),
    [
        (
            "/opt/env/bin/gossipsim run '/home/a b/x.json' --new --workflow=/data/w --set task.params.path=/data/d.csv",
            ["gossipsim run x.json --set task.params.path=d.csv"],
            ["x.json"],
        ),
        (
            "gossipsim run pruning --resume --exp-id 7 --seeds 0:5",
            ["gossipsim run pruning --seeds 0:5"],
            [],
        ),
        ("python /home/a/train.py --token secret", ["python train.py"], ["train.py"]),
    ],
)
def test_commands_refer_to_the_folder_of_the_reader(recorded, commands, files, tmp_path):
    (tmp_path / "env.json").write_text(json.dumps({"command": recorded}))
    results = replace(make_results(make_run({"val_loss": 1.0})), directory=tmp_path)
    planned = plan_reproduction(results, Provenance.of(results))
    assert (planned.commands, [file.name for file in planned.files], planned.omits_arguments) == (
        commands,
        files,
        "secret" in recorded,
    )


def plan_from(folder, command, document):
    write_json(folder / "env.json", {"command": command})
    write_json(folder / "config.json", document)
    results = replace(make_results(make_run({"val_loss": 1.0})), directory=folder)
    return plan_reproduction(results, Provenance.of(results))


def test_configuration_has_the_name_of_the_command_and_no_folders(tmp_path):
    planned = plan_from(
        tmp_path, "gossipsim run studies/mine.json", {"path": "/home/ada/d.csv", "search_dirs": ["studies"]}
    )
    assert (planned.commands, planned.files) == (
        ["gossipsim run mine.json"],
        [NeededFile("mine.json", True, "config.json")],
    )
    assert {name: json.loads(text) for name, text in planned.configurations.items()} == {"mine.json": {"path": "d.csv"}}


def test_script_is_located_and_its_objects_are_not_offered(tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "study.py").write_text("print(1)")
    planned = plan_from(tmp_path, "python study.py", {"model": {"class": "gossipsim.given.Net_0123456789ab"}})
    assert (planned.files, planned.configurations) == ([NeededFile("study.py", False, "code/study.py")], {})
