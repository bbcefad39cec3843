"""Removes the files that are made from an experiment's runs, before the runs or their names change."""

from contextlib import suppress
from pathlib import Path

from gossipsim.results.files import read_json, unique_names
from gossipsim.utils.write_errors import wrap_write_errors

_SUMMARIES = ("report.html", "results.csv", "results_mean.csv", "summary.json", "README.md", "check.md")
_SUFFIXES = {"tables": (".tex", ".md"), "plots": (".png", ".pdf", ".svg")}


def remove_derived_files(experiment: Path) -> None:
    """Removes tables, figures and the report. Files that the user has put directly into tables/ or plots/ stay.

    Raises:
        CannotWrite: naming the file.
    """
    for name in _SUMMARIES:
        _remove_file(experiment / name)
    for kind, suffixes in _SUFFIXES.items():
        folder = experiment / kind
        if not folder.is_dir():
            continue
        tasks, figures = _read_names(experiment)
        with suppress(FileNotFoundError):  # another job is removing the same files
            paths = [path for path in folder.iterdir() if path.stem in ("protocol", "winners", *figures)]
            paths += folder.glob("topology_*")
            for child in folder.iterdir():
                if child.name in tasks:
                    paths += [child, *child.rglob("*")]
            for path in sorted([folder, *paths], reverse=True):  # the contents of a folder come first
                if path.suffix in suffixes:
                    _remove_file(path)
                with suppress(OSError):  # only empty folders go
                    path.rmdir()


def _remove_file(path: Path) -> None:
    with wrap_write_errors(path):
        if path.is_file():
            path.unlink(missing_ok=True)


def _read_names(experiment: Path) -> tuple[set[str], list[str]]:
    """The folders of the tasks, and the file names of the configuration's figures."""
    try:
        listing = read_json(experiment / "resolved.json")
        tasks = {row["directory"].split("/")[1] for row in listing["runs"]}
        return tasks, unique_names([figure["name"] for figure in listing.get("figures", ())])
    except OSError, ValueError, LookupError, TypeError:
        return {path.name for path in experiment.glob("runs/*")}, []
