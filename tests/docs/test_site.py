"""The documentation builds without warnings and without the network, and its references say what the code says."""

from __future__ import annotations

import html
import inspect
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import gossipsim
from docs import generate
from docs.pages.algorithms import _shorten_sources
from docs.pages.parts import KINDS, format_field, list_params, omit_shared_options
from docs.pages.text import markdown
from gossipsim import testing
from gossipsim.mixing import Inbox, Mix
from gossipsim.nodes import Nodes
from gossipsim.spec.config import experiment_schema
from gossipsim.spec.config.builtin_parts import list_builtin_parts
from gossipsim.spec.config.params_schema import build_params_schema
from tests.architecture.public_names import list_documented_members
from tests.docs.conftest import ROOT


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    command = [
        sys.executable,
        "-m",
        "mkdocs",
        "build",
        "--strict",
        "-f",
        str(ROOT / "mkdocs.yml"),
        "-d",
        str(folder),
    ]
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, env=os.environ | {"NO_MKDOCS_2_WARNING": "1"}
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return folder


@pytest.mark.slow
def test_site_builds_and_fetches_nothing(site: Path) -> None:
    pages = list(site.rglob("*.html"))
    assert len(pages) >= 13
    for page in pages:
        text = page.read_text()
        fetched = re.findall(
            r"<(?:script|img|iframe)[^>]+src=\"?(?:https?:)?//[^\">]+|<link[^>]+stylesheet[^>]+//[^>]+", text
        )
        assert fetched == [], page
        tags = set(re.findall(r"<([^\s>/!][^\s>]*)", text.partition("<article")[2].partition("</article>")[0]))
        assert {tag for tag in tags if not re.fullmatch(r"[a-z][a-z0-9]*", tag)} == set(), (
            f"{page}: text taken for a tag"
        )


def test_index_of_configs_is_up_to_date_and_links_to_every_experiment() -> None:
    text = (ROOT / "configs/README.md").read_text()
    assert text == generate.builtin_experiments(), "run `python docs/generate.py`"
    targets = {ROOT / "configs" / link for link in re.findall(r"\]\((.+?)\)", text)}
    assert targets >= set(ROOT.glob("configs/*/*.json"))
    assert [target for target in targets if not target.exists()] == []


@pytest.mark.slow
def test_generated_pages_are_up_to_date() -> None:
    for name, text in generate.pages().items():
        assert (ROOT / "docs" / name).read_text() == text, f"docs/{name}: run `python docs/generate.py`"


def test_references_list_every_part_with_its_params() -> None:
    parts = generate.parts()
    for kind in ("strategy", *KINDS):
        if kind == "strategy":
            text = generate.algorithms().replace("\n## ", "\n### ")
        else:
            text = parts.partition(f"\n## {KINDS[kind]}\n")[2].partition("\n## ")[0]
        for part in (part for part in list_builtin_parts(kind) if part.ours):
            assert f"`{part.path.rpartition('.')[0]}`" in text, part.path
            section = text.partition(f"### {part.name}\n")[2].partition("\n#")[0]
            assert section, part.path
            params = set((build_params_schema(part) or {}).get("properties", {})) - set(part.offered)
            assert params <= set(re.findall(r"`(\w+)[=`]", section)), part.path


@pytest.mark.slow
def test_algorithms_page_has_every_strategy_and_its_source(site: Path) -> None:
    text = (site / "algorithms" / "index.html").read_text()
    for part in list_builtin_parts("strategy"):
        assert f'id="{part.name.lower()}"' in text, part.path
    assert text.count("<strong>Source") >= 20


@pytest.fixture(scope="module")
def python_reference(site: Path) -> dict[str, str]:
    """The HTML of the article of each page."""
    pages = (site / "reference" / "python").rglob("index.html")
    return {page.parent.name: page.read_text().partition("<article")[2].partition("</article>")[0] for page in pages}


@pytest.mark.slow
def test_python_reference_has_every_public_name(python_reference: dict[str, str]) -> None:
    names = [
        *gossipsim.__all__,
        *("results.Run", "results.Run.model", "Results.plot", "Decentralized.mean_model", "mixing.Mix.__call__"),
        *("strategies.Strategy", "strategies.Claims", "trainers.Callback.on_step", "trainers.Training.stop"),
        *("integrations.accelerate.prepare", "integrations.transformers.GossipTrainer"),
        *("integrations.lightning.GossipStrategy", "integrations.lightning.FabricGossipStrategy"),
        *(f"testing.{law.__name__}" for law in (testing.check, *testing.laws.LAWS.values())),
    ]
    text = "".join(python_reference.values())
    assert [name for name in names if f'id="gossipsim.{name}"' not in text] == []


@pytest.mark.slow
def test_python_reference_has_every_operation_and_argument(python_reference: dict[str, str]) -> None:
    for cls in (Nodes, Mix, Inbox):
        for name in list_documented_members(cls):
            heading_or_entry = rf'(<h3 id|<b><code><span title)="[\w.]+\.{cls.__name__}\.{name}"'
            assert re.search(heading_or_entry, python_reference["nodes"]), name
    for entrance in (gossipsim.train, gossipsim.minimize, gossipsim.Decentralized):
        entries = re.findall(r"<b><code>(\w+)<", python_reference[entrance.__name__.lower()])
        assert set(inspect.signature(entrance).parameters) - set(entries) == set(), entrance


@pytest.mark.slow
def test_python_reference_shows_no_markup(python_reference: dict[str, str]) -> None:
    for name, page in python_reference.items():
        prose = html.unescape(re.sub(r"<pre>.*?</pre>|<[^>]+>", "", page, flags=re.DOTALL))
        assert re.findall(r":(?:meth|func|class|mod|attr):|>>>|`|\\[_*\[]|Args:", prose) == [], name


def test_methods_page_names_every_builtin_part() -> None:
    text = (ROOT / "docs" / "methods.md").read_text()
    for kind in ("strategy", "optimizer", "constraint", "topology", "weights", "partition", "task", "model"):
        missing = [part.name for part in list_builtin_parts(kind) if part.ours and f"`{part.name}" not in text]
        assert missing == [], kind


def test_faq_quotes_existing_messages() -> None:
    quoted = re.findall(r'^## .*"(.+)"', (ROOT / "docs" / "faq.md").read_text(), re.MULTILINE)
    source = "".join(path.read_text() for path in (ROOT / "gossipsim").rglob("*.py"))
    assert len(quoted) >= 2
    assert [message for message in quoted if message not in source] == []


@pytest.mark.slow
def test_metrics_reference_lists_every_field_of_snapshots(tmp_path: Path) -> None:
    results = gossipsim.train(
        gossipsim.models.LogisticRegression,
        gossipsim.tasks.DigitsSupervisedTask,
        nodes=3,
        partition=gossipsim.data.Dirichlet(1.0, min_samples=1),
        steps=2,
        overrides={"workflow": str(tmp_path), "trainer.params.engine": "loop"},
    )
    names = {name for snapshot in results.runs[0].frames() for name in snapshot}
    written = {re.sub(r"_(loss|accuracy)$", "_<metric>", name) for name in names}
    section = (ROOT / "docs" / "reference" / "metrics.md").read_text().partition("### Snapshots of the nodes")[2]
    first_cells = re.findall(r"^\| (`.+?) \|", section.partition("\n#")[0], re.MULTILINE)
    assert set(re.findall(r"`(.+?)`", " ".join(first_cells))) == written


def test_configuration_reference_lists_every_key() -> None:
    text = generate.configuration()
    for key in experiment_schema()["properties"]:
        assert f"- `{key}`" in text or f"- `{key}=" in text


def test_commands_reference_lists_every_option() -> None:
    import typer

    from gossipsim.cli import app

    text = generate.commands()
    for name, command in typer.main.get_command(app).commands.items():  # type: ignore[attr-defined]
        section = text.partition(f"## {name}\n")[2].partition("\n## ")[0]
        assert "```bash\ngossipsim " in section, name
        for param in command.params:
            assert param.name == "help" or f"`{param.opts[-1]}`" in section or f"`{param.name.upper()}`" in section


def test_command_only_names_the_options_that_equal_those_of_its_relative() -> None:
    sections = {"run": ["- `a`: One.", "- `b`: Two."], "plan": ["- `a`: One.", "- `b`: Three."]}
    assert omit_shared_options("plan", sections) == ["- `b`: Three.", "- `a`: see [`run`](#run)."]
    assert omit_shared_options("run", sections) == sections["run"]


@pytest.mark.parametrize(
    ("field", "head"),
    [
        ({"type": "integer", "minimum": 1, "default": 2}, "`k=2`"),
        ({"type": "integer", "minimum": 1}, "`k`"),
        ({"type": "number", "minimum": 0, "maximum": 1}, "`k` (number in [0, 1])"),
        ({"type": "array", "items": {"type": "string"}}, "`k` (list)"),
        ({"enum": ["a", "b"], "default": "a"}, '`k="a"`'),
        ({"enum": ["a", "c"], "default": "a"}, '`k="a"` (`"a"`, `"c"`)'),
    ],
)
def test_entry_has_the_type_unless_default_or_text_show_it(field, head) -> None:
    assert format_field("k", field, '"a" or "b".', is_required=False) == f'- {head}: "a" or "b".'


def test_part_links_to_the_first_one_with_the_same_long_entry() -> None:
    entries = {"a": "- `a`: Short.", "b": "- `b`: " + "Long. " * 20}
    owners: dict[str, str] = {}
    assert list_params(entries, "first", owners) == [*entries.values(), ""]
    assert list_params(entries, "second", owners) == [entries["a"], "- `b`: see first.", ""]


def test_params_without_a_description_share_a_line() -> None:
    entries = {"a": "- `a=1`", "b": "- `b`: Text.", "c": "- `c`"}
    assert list_params(entries, "first", {}) == ["- `a=1`, `c`", "- `b`: Text.", ""]


def test_source_has_the_first_author_and_only_titles_that_cite_lacks() -> None:
    cited = 'Tang, Lian, Yan, Zhang and Liu, "D2: Decentralized Training over Decentralized Data", ICML 2018.'
    other = 'Li and Wu, "An Unknown Paper", ICML 2020.'
    assert _shorten_sources(f"{cited} {other}") == f"Tang et al., ICML 2018. {other}"


def test_each_guide_ends_with_its_limits() -> None:
    guides = (ROOT / "mkdocs.yml").read_text().split("- Guides:")[1].split("- Appendix:")[0]
    for name in re.findall(r"\w+\.md", guides):
        assert re.findall(r"^## (.+)", (ROOT / "docs" / name).read_text(), re.MULTILINE)[-1] == "Limits", name


def test_markdown_converts_docstrings() -> None:
    text = (
        "A :class:`~gossipsim.data.IID` of x_i < 1, `a_b <`.\n\n    x_i <- W x\n\nSource: one.\n\nArgs:\n    x: hidden"
    )
    assert markdown(text) == "A `IID` of x\\_i &lt; 1, `a_b <`.\n\n    x_i <- W x\n\n**Source.** one."
