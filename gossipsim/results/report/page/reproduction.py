"""What a reader needs to repeat an experiment in an empty folder: commands, files, and the settings of each run."""

import json
import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Any, NamedTuple

from gossipsim.results.cell_names import CellNames
from gossipsim.results.existing import align_specs
from gossipsim.results.files import read_json
from gossipsim.results.private_arguments import OMISSION, find_program, is_own_program, split_commands
from gossipsim.results.private_paths import drop_folders
from gossipsim.results.report.labels import join_labels
from gossipsim.results.report.provenance import Provenance
from gossipsim.results.study import Study
from gossipsim.spec.introspection.own_code import iter_class_paths
from gossipsim.spec.stored_paths import GIVEN, OWN_LOOP
from gossipsim.utils.containers import flatten_nested, group_by

MAX_CONFIG_CHARS = 200_000
MAX_SETTINGS_CHARS = 200_000
MAX_VALUE_CHARS = 200

_FLAGS_OF_ORIGIN = ("--new", "--resume", "--no-skip-existing", "--debug")
_OPTIONS_OF_ORIGIN = ("--workflow", "--exp-id", "--track")
"""These concern the author's folder, terminal or accounts."""

_FOLDER = re.compile(r"""(?<![^='"\[,\s])(?:~?/|[A-Za-z]:[\\/])(?:[^'"=,\[\]]*[\\/])?""")


class NeededFile(NamedTuple):
    """A file that the commands read.

    Attributes:
        is_offered: Whether the page has it.
        stored_as: Otherwise, its path in the experiment's folder; "" if only the author has it.
    """

    name: str
    is_offered: bool = False
    stored_as: str = ""


@dataclass(frozen=True)
class Reproduction:
    """The section "Reproduce".

    Attributes:
        commands: Lines for a shell.
        files: The files that they read.
        omits_arguments: Whether a script has had arguments.
        configurations: The texts of the stored configurations that can run, by the names that the commands use.
    """

    commands: list[str]
    files: list[NeededFile]
    omits_arguments: bool
    configurations: dict[str, str]


def plan_reproduction(results: Study, provenance: Provenance) -> Reproduction:
    """The commands that have filled an experiment. Their paths refer to the reader's working directory."""
    paths = [*sorted(results.directory.glob("config_*.json")), results.directory / "config.json"]
    documents = {path.name: read_json(path) for path in paths if path.is_file()}
    recorded, comment = provenance.command, ""
    if provenance.environment.get("interactive"):
        recorded, _, comment = recorded.rpartition("# ")
    launches = list(dict.fromkeys(tuple(_relocate(words)) for words in split_commands(recorded) if words))
    is_join = any(isinstance(value, dict) and "command" in value for value in provenance.environment.values())
    if documents and launches and all(map(_is_own, launches)) and not is_join:
        launches = _merge_launches(launches[-1], documents)
    commands = [shlex.join(word for word in words if word != OMISSION) for words in launches]
    if comment:
        commands.append(f"# {comment}")
    names = [word for words in launches for word in words if _is_file(word)]
    stored_as = _match_configurations(names, launches, documents)
    configurations = {}
    for name, stored in stored_as.items():
        if text := _format_configuration(documents[stored]):
            configurations[name] = text
    names += [drop_folders(path) for spec in align_specs(results.cells) for path in spec.get("files", ())]
    stored_as |= _list_stored_code(results.directory)
    files = []
    for name in dict.fromkeys([*names, *(name for name in stored_as if name.endswith(".py"))]):
        files.append(NeededFile(name, name in configurations, stored_as.get(name, "")))
    return Reproduction(commands, files, any(OMISSION in words for words in launches), configurations)


def _match_configurations(
    names: Sequence[str], launches: Sequence[Sequence[str]], documents: Collection[str]
) -> dict[str, str]:
    """The stored configurations, by the names under which a reader saves them."""
    files = [name for name in names if name.endswith(".json")]
    if len(launches) == 1 and _is_own(launches[0]) and files and "config.json" in documents:
        return {files[0]: "config.json"}
    return {name: name for name in documents}


def _list_stored_code(experiment: Path) -> dict[str, str]:
    """The copies of the user's script and modules, by their names."""
    code = experiment / "code"
    paths = sorted(code.rglob("*.py"))
    return {path.relative_to(code).as_posix(): path.relative_to(experiment).as_posix() for path in paths}


def _merge_launches(last: tuple[str, ...], documents: Mapping[str, Any]) -> list[tuple[str, ...]]:
    """The last command with all seeds. If more has changed, as by an edit of its file, one per stored configuration."""
    if len(documents) == 1:
        return [last]
    first, *others = ({**document, "seeds": None} for document in documents.values())
    if all(other == first for other in others):
        seeds = sorted({seed for document in documents.values() for seed in document.get("seeds", [0])})
        return [(*_drop_options(last, ["--seeds"]), "--seeds", ",".join(map(str, seeds)))]
    earliest, *later = documents
    return [("gossipsim", "run", earliest), *(("gossipsim", "run", name, "--exp-id", "1") for name in later)]


def _is_own(words: Sequence[str]) -> bool:
    position = find_program(words)
    return position < len(words) and is_own_program(words[position])


def _relocate(quoted: Sequence[str]) -> Iterator[str]:
    """The words of a command, without the folders and the options that only its author has."""
    for word in _drop_options(shlex.split(" ".join(quoted)), _OPTIONS_OF_ORIGIN):
        if word not in _FLAGS_OF_ORIGIN:
            local = drop_folders(_FOLDER.sub("", word))  # an archive has digests of the folders
            yield PurePath(local).name if _is_file(local) else local  # a browser saves no folders


def _is_file(word: str) -> bool:
    return word.endswith((".json", ".py")) and "=" not in word


def _drop_options(command: Sequence[str], names: Sequence[str]) -> Iterator[str]:
    words = iter(command)
    for word in words:
        if word in names:
            next(words, None)
        elif word.partition("=")[0] not in names:
            yield word


def _format_configuration(document: Mapping[str, Any]) -> str:
    """A configuration for the reader's folder; "" if it is too long, or needs objects of the user's script."""
    if any(path.startswith((GIVEN, OWN_LOOP, "__main__.")) for path in iter_class_paths(document)):
        return ""
    portable = {name: value for name, value in document.items() if name != "search_dirs"}  # the author's folders
    text = json.dumps(drop_folders(portable), indent=2, ensure_ascii=False)
    return text if len(text) <= MAX_CONFIG_CHARS else ""


def list_run_settings(results: Study) -> dict[str, str]:
    """The settings that all runs share, and then the others, by the runs that have them. Ends when space runs out."""
    runs = [run for run in results.runs if run.spec]
    names = dict(zip(map(id, runs), CellNames(run.coordinates for run in runs).full, strict=True))
    settings = {id(run): _list_settings(run.spec) for run in runs}
    shared = set.intersection(*map(set, settings.values())) if runs else set()
    texts = {"All runs": "\n".join(line for line in settings[id(runs[0])] if line in shared)} if runs else {}
    size = 0
    for members in group_by(runs, lambda run: (names[id(run)], *settings[id(run)])).values():
        own = "\n".join(line for line in settings[id(members[0])] if line not in shared)
        size += len(own)
        if own and size <= MAX_SETTINGS_CHARS:
            texts[join_labels([names[id(members[0])], f"seed {', '.join(str(run.seed) for run in members)}"])] = own
    return texts


def _list_settings(spec: dict[str, object]) -> list[str]:
    """Lines such as "network.nodes = 8", with the paths of `--set`."""
    values = flatten_nested({name: value for name, value in spec.items() if name != "seed"})
    return [f"{path} = {json.dumps(value, ensure_ascii=False)[:MAX_VALUE_CHARS]}" for path, value in values.items()]
