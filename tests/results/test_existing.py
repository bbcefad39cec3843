"""Plans that are added to an experiment, and the files of stored runs. Nothing is trained."""

import json
import os
from unittest.mock import Mock

import pytest

from gossipsim.experiments.execution.run_entry import RunEntry
from gossipsim.results import existing, files, load, manifest
from gossipsim.results.files import read_json, write_json
from gossipsim.results.reading import ChangedResult
from gossipsim.results.sharing import copy_records
from gossipsim.spec.config import plan
from gossipsim.utils.processes import Process
from tests.helpers import config, spec


def sgd(lr=0.1, **fields):
    return spec("torch.optim.SGD", lr=lr) | {"name": "SGD"} | fields


def tuned(*rates, path="torch.optim.SGD"):
    return {"class": path, "name": "O", "tune": {"lr": list(rates)}}


def make_plan(optimizer=None, **settings):
    return plan(config(optimizer=optimizer or sgd(0.05), **settings))


def key_of(planned):
    return " ".join(run.key for run in planned.runs)


def add(folder, *, status="complete", code=None, **settings):
    """Stores the runs of a configuration as a launcher does, and returns their assignment."""
    planned = make_plan(**settings)
    stored = existing.read_stored_runs(folder)
    assignment = existing.assign_runs(planned, folder, stored)
    listing = existing.build_listing(planned, key_of(planned), assignment, folder, [run.directory for run in stored])
    for run, place in zip(assignment.runs, assignment.places, strict=True):
        place.mkdir(parents=True, exist_ok=True)
        record = {**run.labels, "key": run.key, "seed": run.seed, "status": status, "spec": run.key_fields}
        if code:
            record |= {"key": code, "code": {"mine": code, "other": "same"}}
        write_json(place / "run.json", record, durable=False)
    write_json(folder / "resolved.json", listing, durable=False)
    write_json(folder / "config.json", planned.document, durable=False)
    return assignment


def describe(results):
    return [f"{run.labels['optimizer']} {run.labels['cell']} {run.seed}" for run in results.runs]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "swept", "runs"),
    [
        ({}, {}, [], ["SGD default 0"]),
        ({"seeds": [1]}, {}, [], ["SGD default 0", "SGD default 1"]),
        ({}, {"nodes": 8}, ["network.nodes"], ["SGD nodes=4 0", "SGD nodes=8 0"]),
        ({"grid": {"network.nodes": [4, 8]}}, {}, ["network.nodes"], ["SGD nodes=4 0", "SGD nodes=8 0"]),
        ({}, {"topology": "star"}, ["network.topology"], ["SGD topology=ring 0", "SGD topology=star 0"]),
        ({}, {"optimizer": sgd()}, ["optimizer.params.lr"], ["SGD lr=0.05 0", "SGD lr=0.1 0"]),
        ({}, {"optimizer": sgd(name="fast")}, [], ["SGD default 0", "fast default 0"]),
        ({}, {"optimizer": {"class": "Adam", "name": "SGD"}}, [], ["SGD #2 default 0", "SGD default 0"]),
        ({"optimizer": tuned(1, 2)}, {"optimizer": tuned(2, 3)}, [], [f"O(lr={lr}) default 0" for lr in (1, 2, 3)]),
        (
            {"optimizer": tuned(1, 2)},
            {"optimizer": tuned(1, 2, path="torch.optim.Adam")},
            [],
            [f"{name}(lr={lr}) default 0" for name in ("O #2", "O") for lr in (1, 2)],
        ),
        ({"code": "old"}, {}, [], ["SGD default #2 0", "SGD default 0"]),
    ],
)
def test_added_and_joined_runs_are_named_by_their_differences(first, second, swept, runs, tmp_path):
    add(tmp_path / "a", **first)
    add(tmp_path / "b", **second)
    joined = load(tmp_path / "a", tmp_path / "b")
    add(tmp_path / "a", **second)
    for results in (joined, load(tmp_path / "a")):
        assert (results.swept, sorted(describe(results))) == (swept, runs)
        assert len({run.directory for run in results.runs}) == len(runs)
        assert all(list(run.swept) == swept for run in results.runs)


def test_runs_keep_their_folders_and_new_seeds_join_their_cell(tmp_path):
    (first,) = add(tmp_path, seeds=[5], optimizer=sgd()).places
    assert add(tmp_path, seeds=[0, 5], optimizer=sgd(name="new")).places == [first.with_name("seed_0"), first]
    add(tmp_path, seeds=[1], optimizer=sgd(name="newer"))
    assert describe(load(tmp_path)) == ["newer default 0", "newer default 5", "newer default 1"]
    assert len(existing.read_configurations(tmp_path)) == 2


def test_other_cell_gets_another_folder_even_for_a_free_seed(tmp_path):
    add(tmp_path, code="old", status="failed")
    (tmp_path / "resolved.json").unlink()
    assignment = add(tmp_path, seeds=[1])
    assert (assignment.others, assignment.places[0].parent.name) == ([], "default_2")
    (tmp_path / "resolved.json").unlink()
    assert [run.seed for run in add(tmp_path, seeds=[2]).others] == [1]


def test_run_that_has_not_begun_belongs_to_the_cell_of_its_folder(tmp_path):
    (add(tmp_path, seeds=[0, 1]).places[0] / "run.json").unlink()
    missing, complete = existing.read_stored_runs(tmp_path)
    assert (missing.status, missing.cell) == ("missing", complete.cell)


def test_join_prefers_a_result_to_a_failure_and_keeps_the_commands(tmp_path):
    for status in ("failed", "complete"):
        add(tmp_path / status, status=status)
        write_json(tmp_path / status / "env.json", {"command": status, "launcher": "private"})
    for names in (["failed", "complete"], ["complete", "failed"]):
        copied = copy_records(load(*(tmp_path / name for name in names)), tmp_path / f"{names[0]} first")
        assert [run.status for run in copied.runs] == ["complete"]
        assert len(copied.key) == 64
        environment = read_json(copied.directory / "env.json")
        assert (environment["command"], environment["experiment 1"]) == (" && ".join(names), {"command": names[0]})
    with pytest.raises(ValueError, match="already exists"):
        copy_records(copied, tmp_path)
    (tmp_path / "empty").mkdir()
    assert copy_records(copied, tmp_path / "empty").key == copied.key


def test_join_does_not_average_two_revisions(tmp_path):
    add(tmp_path / "a")
    path = add(tmp_path / "b", seeds=[1]).places[0] / "run.json"
    write_json(path, read_json(path) | {"revision": 1})
    assert describe(load(tmp_path / "a", tmp_path / "b")) == ["SGD default 0", "SGD default #2 1"]


def test_listing_has_the_directions_and_identifies_its_configuration(tmp_path):
    settings = {"metrics": {"margin": "max"}}
    add(tmp_path, **settings)
    planned = make_plan(**settings)
    assert load(tmp_path).runs[0].mode("val_margin") == "max"
    assert existing.read_configurations(tmp_path) == {
        key_of(planned): existing.digest_plan_metadata(planned, key_of(planned))
    }


def test_each_replaced_configuration_is_archived_once(tmp_path):
    for name in "aababcc":
        existing.archive_configuration(tmp_path, {"name": name})
        write_json(tmp_path / "config.json", {"name": name})
    archived = {path.stem: read_json(path)["name"] for path in tmp_path.glob("config_*")}
    assert archived == {"config_1": "a", "config_2": "b"}


@pytest.mark.parametrize("pending", [False, True])
@pytest.mark.parametrize("adds", [False, True])
@pytest.mark.parametrize("interactive", [False, True])
def test_environment_describes_the_commands_that_made_the_runs(pending, adds, interactive, tmp_path):
    write_json(tmp_path / "env.json", {"command": "a", "cores": 1, "interactive": interactive})
    merged = existing.merge_environment(tmp_path, {"command": "b", "cores": 2}, pending=pending, adds=adds)
    assert merged.pop("interactive", False) == (adds and interactive)
    assert merged == {"command": "a && b" if adds else "b", "cores": 2 if pending else 1}


@pytest.mark.parametrize(
    ("name", "content", "change"),
    [
        ("summary.json", b"{}\n", None),
        ("summary.json", b"{}\r\n", None),
        ("summary.json", b"{ }", "summary.json has a different SHA-256 than when it was written"),
        ("parameters.npz", b"{}\r\n", "parameters.npz has 4 bytes, 3 were written"),
        ("parameters.npz", None, "parameters.npz is missing"),
        ("manifest.json", b'{"key": "x", "status": "complete"}', "manifest.json belongs to another run"),
        ("manifest.json", b"{}", "manifest.json is damaged (KeyError)"),
        ("manifest.json", None, None),
    ],
)
def test_result_with_changed_files_is_not_reused(name, content, change, tmp_path):
    (folder,) = add(tmp_path).places
    (stored,) = existing.read_stored_runs(tmp_path)
    for path in (folder / "summary.json", folder / "parameters.npz"):
        path.write_bytes(b"{}\n")
        os.utime(path, (0, 0))  # the change may come within the resolution of the clock
    manifest.write_manifest(folder, stored.key, "complete")
    assert manifest.has_manifest(folder)
    (folder / name).unlink()
    if content is not None:
        (folder / name).write_bytes(content)
    assert RunEntry(make_plan().runs[0], folder).has_result() == (change is None)
    if change:
        with pytest.warns(ChangedResult):
            assert load(tmp_path).runs[0].doubts == [change]


@pytest.mark.parametrize(("name", "text"), [("summary.json", "[]"), ("run.json", "{"), ("history.jsonl", "{}")])
def test_damaged_file_is_named_without_a_manifest(name, text, tmp_path):
    (add(tmp_path).places[0] / name).write_text(text)
    with pytest.warns(ChangedResult, match=f"{name} is damaged"):
        load(tmp_path)


def test_results_that_are_set_aside_are_numbered(tmp_path):
    for number in (1, 2):
        (folder,) = add(tmp_path).places
        moved = manifest.set_aside(folder)
        assert moved == tmp_path.joinpath("set_aside", *folder.parts[-5:-1], f"seed_0_{number}")
        assert (os.listdir(folder), os.listdir(moved)) == ([], ["run.json"])


def test_workflow_stands_for_the_experiment_that_was_used_last(tmp_path):
    folders = [tmp_path / "exp_0001", tmp_path / "exp_0002"]
    for folder in folders:
        add(folder)
    for folder in folders:
        files.mark_as_last_used(folder)
        assert load(tmp_path).directory == folder
    with pytest.raises(FileNotFoundError, match="belongs to the experiment"):
        load(folders[0] / "runs")


@pytest.mark.parametrize(("seconds", "is_brief"), [(0.25, True), (0.5, False)])
def test_run_is_brief_below_one_second(seconds, is_brief, tmp_path):
    (tmp_path / "timing.jsonl").write_text(json.dumps({"train_seconds": 0.5, "eval_seconds": seconds}))
    assert manifest.is_brief(tmp_path) == is_brief


@pytest.mark.parametrize(("durable", "count"), [(True, 3), (False, 2)])
def test_manifest_is_synced_with_its_folder_and_durable_files(durable, count, tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", synced.append)
    write_json(tmp_path / "summary.json", {}, durable=False)
    manifest.write_manifest(tmp_path, "key", "complete", durable=durable)
    assert len(synced) == count


def test_stored_part_takes_the_name_that_the_plan_gives_it(tmp_path):
    add(tmp_path, topology="star", nodes=8)
    add(tmp_path, grid={"network.topology": [{"class": "star", "name": "hub"}]})
    assert describe(load(tmp_path)) == ["SGD topology=hub, nodes=4 0", "SGD topology=hub, nodes=8 0"]


def test_python_objects_keep_their_names_in_a_join(tmp_path):
    for name in "ab":
        path = add(tmp_path / name).places[0] / "run.json"
        record = read_json(path)
        record["spec"]["strategy"] = strategy = spec(f"gossipsim.given.Mine_{name * 12}")
        write_json(path, record)
        write_json(tmp_path / name / "config.json", {"strategy": strategy | {"name": name}, "unnamed": strategy})
    results = load(tmp_path / "a", tmp_path / "b")
    assert describe(results) == ["SGD strategy=a 0", "SGD strategy=b 0"]
    with pytest.warns(UserWarning, match="without a class path"):
        results.config()


def test_modules_keep_their_place_in_their_package(tmp_path):
    for name, expected in {"b.py": "a/b.py", "__init__.py": "a/b/__init__.py"}.items():
        assert existing.module_to_path("a.b", tmp_path / name).as_posix() == expected


def test_run_of_a_dead_launcher_is_interrupted(tmp_path, monkeypatch):
    for lives, expected in [(False, "interrupted"), (None, "running")]:
        path = add(tmp_path, status="running").places[0] / "run.json"
        write_json(path, read_json(path) | {"launcher": Process.this().as_json()})
        monkeypatch.setattr(Process, "lives", Mock(return_value=lives))
        assert load(tmp_path).runs[0].status == expected


def test_copy_has_steps_only_for_winners(tmp_path):
    for loss, folder in enumerate(add(tmp_path / "a", optimizer=tuned(1, 2)).places):
        for name in ("history.jsonl", "steps.jsonl"):
            (folder / name).write_text(json.dumps({"step": 0, "val_loss": loss}))
    copied = copy_records(load(tmp_path / "a"), tmp_path / "b")
    assert [(len(run.history), len(run.steps)) for run in copied.runs] == [(1, 1), (1, 0)]
