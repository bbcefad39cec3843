"""The files next to the package: configurations, launch scripts, the README, metadata and the lock file."""

from __future__ import annotations

import ast
import importlib.util
import os
import re
import subprocess
import tomllib
from pathlib import Path

import pytest

import gossipsim
from gossipsim.results.run_record import REVISION
from gossipsim.spec.config import experiment_schema, plan

ROOT = Path(__file__).parents[2]
CONFIGS = sorted(
    file
    for pattern in ("configs/experiments/*.json", "configs/sweeps/*.json", "configs/papers/*.json", "examples/*/*.json")
    for file in ROOT.glob(pattern)
)
SCRIPTS = sorted(file for file in (ROOT / "launch").iterdir() if file.suffix in (".sh", ".sbatch"))
LOCK = ROOT / "requirements" / "lock.txt"
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
REGISTRY = re.compile(r"https?://|index-url|\[\[tool\.uv\.index\]\]")


@pytest.fixture(scope="module")
def schema_keys() -> set[str]:
    return set(experiment_schema()["properties"])


@pytest.mark.slow
@pytest.mark.parametrize("file", CONFIGS, ids=lambda file: str(file.relative_to(ROOT)))
def test_builtin_experiment_can_be_planned_and_has_keys_of_the_schema(file: Path, schema_keys: set[str]) -> None:
    """Read and checked without building anything, so that the data need not be there."""
    planned = plan(file)
    assert planned.runs
    assert set(planned.document) <= schema_keys


def test_launch_folder_has_scripts_for_torchrun_hosts_slurm_and_debugging() -> None:
    assert {"torchrun.sh", "multihost.sh", "slurm.sbatch", "debug.sh"} <= {file.name for file in SCRIPTS}


@pytest.mark.parametrize("file", SCRIPTS, ids=lambda file: file.name)
def test_launch_script_is_valid_and_names_existing_files(file: Path) -> None:
    text = file.read_text()
    assert text.splitlines()[1].startswith("# "), "the second line says what it is for"
    assert os.access(file, os.X_OK)
    subprocess.run(["bash", "-n", file], check=True)
    for config in re.findall(r"\bconfigs/[\w/]+\.json\b", text):
        assert (ROOT / config).is_file(), config
    for module in re.findall(r"-m (gossipsim[\w.]*)", text):
        assert importlib.util.find_spec(module), module
    for source in re.findall(r"[\w/]+\.(?:py|md)\b", text):
        assert (ROOT / source).is_file() or source == "train.py", source  # the user's script


def read_prose(page: Path) -> str:
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)


def list_anchors(page: Path) -> list[str]:
    headings = re.findall(r"^#+ (.*)", read_prose(page), re.MULTILINE)
    return [re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings]


def test_links_of_all_markdown_files_lead_to_existing_files_and_headings() -> None:
    if not (ROOT / ".git").exists():
        pytest.skip("needs a clone, to tell its pages from results and installed packages")
    names = subprocess.check_output(["git", "ls-files", "*.md"], cwd=ROOT, text=True).splitlines()
    assert "workflow/README.md" in names
    broken = []
    for name in names:
        page = ROOT / name
        prose = re.sub(r"`[^`\n]*`", "", read_prose(page))
        for link in re.findall(r'(?:(?<!\\)\]\(|src="|href=")([^\s:")]+)[\s")]', prose):
            path, _, anchor = link.partition("#")
            target = page.parent / (path or page.name)
            # The strict build of the site checks the anchors in docs/, including generated ones.
            needs_heading = anchor and not name.startswith("docs/")
            if not target.exists() or (needs_heading and anchor not in list_anchors(target)):
                broken.append(f"{name}: {link}")
    assert broken == []


def test_project_files_name_no_registry_host() -> None:
    """Hosts of package registries belong to a machine; the lock file carries hashes."""
    ignored = (ROOT / ".gitignore").read_text().splitlines()
    assert "uv.lock" in ignored
    assert not REGISTRY.search((ROOT / "pyproject.toml").read_text())
    assert "://" not in LOCK.read_text()


def test_lock_file_has_every_dependency() -> None:
    locked = {re.split(r"[=\[ ]", line)[0].lower() for line in LOCK.read_text().splitlines() if "==" in line}
    required = PYPROJECT["project"]["dependencies"] + PYPROJECT["dependency-groups"]["dev"]
    assert {re.split(r"[><=\[ ]", name)[0] for name in required} <= locked


def test_citation_has_the_version_of_the_project() -> None:
    assert f"version: {PYPROJECT['project']['version']}" in (ROOT / "CITATION.cff").read_text().splitlines()


def test_package_docstring_describes_every_enforced_layer() -> None:
    documented = set(re.findall(r"(\w+)(?:/|\.py)", gossipsim.__doc__))
    layers = PYPROJECT["tool"]["importlinter"]["contracts"][0]["layers"]
    assert {package for layer in layers for package in layer.split(" | ")} - documented == set()


def test_development_page_opens_with_the_fenced_files() -> None:
    first_section = (ROOT / "docs/development.md").read_text().split("\n## ")[1]
    files = re.findall(r"^\| `([\w/]+)\.py` \|", first_section, re.MULTILINE)
    contracts = PYPROJECT["tool"]["importlinter"]["contracts"]
    kernel = next(contract for contract in contracts if contract["name"].startswith("The kernel"))
    assert [f"gossipsim.{file.replace('/', '.')}" for file in files] == kernel["source_modules"]


def test_development_page_names_only_existing_source_files() -> None:
    named = re.findall(r"`(\w+/[\w/]+\.(?:py|json))`", (ROOT / "docs/development.md").read_text())
    assert [name for name in named if not (ROOT / name).exists() and not (ROOT / "gossipsim" / name).exists()] == []


def test_traced_call_names_functions_in_the_files_that_define_them() -> None:
    section = (ROOT / "docs/development.md").read_text().split("### One call, traced")[1].split("\n## ")[0]
    rows = re.findall(r"\| `([\w.]+)` \| `([\w/]+)\.py` \|$", section, re.MULTILINE)
    assert len(rows) == section.count(".py` |") > 0
    for name, file in rows:
        scope = ast.parse((ROOT / "gossipsim" / f"{file}.py").read_text())
        for part in name.split("."):
            definitions = {node.name: node for node in scope.body if isinstance(node, ast.ClassDef | ast.FunctionDef)}
            assert part in definitions, f"{file}.py does not define {name}"
            scope = definitions[part]


def test_readme_names_only_existing_files() -> None:
    named = re.findall(
        r"\b(?:configs|launch|examples|tests|docs|requirements)/[\w./-]*\w", (ROOT / "README.md").read_text()
    )
    assert [name for name in dict.fromkeys(named) if not (ROOT / name).exists()] == []


def test_readme_counts_the_algorithms_of_the_table_of_methods() -> None:
    count = len(re.findall(r"^\| \[`\w+`\]\(algorithms\.md#", (ROOT / "docs/methods.md").read_text(), re.MULTILINE))
    assert f"**{count} algorithms**" in (ROOT / "README.md").read_text()


def test_changelog_has_every_revision_with_its_corrections() -> None:
    revisions, corrections = [], []
    for section in (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1:]:
        first, last = re.match(r"[\d.]+ \(revisions? (\d+)(?: to (\d+))?", section).groups()
        covered = range(int(first), int(last or first) + 1)
        revisions += reversed(covered)
        for name, revision in re.findall(r"^\| `(\w+)` \| (\d+) \|", section, re.MULTILINE):
            if not (ROOT / "configs/results" / f"{name}.zip").exists():
                assert int(revision) in covered, name
                corrections.append(name)
    assert list(dict.fromkeys(revisions)) == list(range(REVISION, -1, -1))
    assert len(set(corrections)) == len(corrections) >= 74  # those up to revision 12


def test_manual_shows_the_file_of_the_readmes_experiment() -> None:
    shown = re.search(r"```json\n(.*?)```", (ROOT / "docs/constrained.md").read_text(), re.DOTALL)
    assert shown is not None
    assert shown[1] == (ROOT / "configs/experiments/pruning.json").read_text()


def test_no_module_imports_from_a_test_module() -> None:
    """pytest loads test modules in its own way, so an import can run one twice. Shared code belongs in helpers."""
    imports_tests = re.compile(r"^ *(from|import) tests\b.*\btest_", re.MULTILINE)
    assert [file for file in (ROOT / "tests").rglob("*.py") if imports_tests.search(file.read_text())] == []


def test_manual_describes_the_test_folders_that_mirror_no_package() -> None:
    manual = (ROOT / "docs" / "development.md").read_text()
    folders = {file.parent.name for file in ROOT.glob("tests/*/test_*.py")}
    assert [name for name in folders if not (ROOT / "gossipsim" / name).is_dir() and f"`{name}`" not in manual] == []
