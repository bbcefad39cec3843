"""Renders report.html, a single file that loads nothing else."""

from __future__ import annotations

import base64
import gzip
import hashlib
import json
import pkgutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from jinja2 import Environment, FileSystemLoader, StrictUndefined
from markupsafe import Markup

from gossipsim.report import metrics as names
from gossipsim.report.figures.partition import placements
from gossipsim.report.figures.settings import Plot
from gossipsim.report.labels import join_labels, split_shared_labels
from gossipsim.report.page import sections, svg
from gossipsim.report.page.explorer import MOST_NUMBERS, Explorer, explorer
from gossipsim.report.page.player import player
from gossipsim.report.page.sections import Headline, headline
from gossipsim.report.provenance import Provenance, plural, states
from gossipsim.report.style import Styles
from gossipsim.report.tables import TRAIN_SECONDS, Number, Table, report_table, seeds
from gossipsim.results import Results, Summary, read_json
from gossipsim.results.metrics import COST_AXES
from gossipsim.results.selection import edge_warnings

# These keep the page below 8 MB, whatever the experiment; what is beyond them is linked, or in the CSV files.
MOST_EMBEDDED = 2_400_000  # bytes of images
MOST_RUNS = 1000
MOST_CONFIGURATION = 200_000


@dataclass(frozen=True)
class Picture:
    """A figure on the page; ``data`` is None if it is only linked, ``note`` goes into the caption."""

    title: str
    path: str
    data: str | None
    note: str = ""


@dataclass(frozen=True)
class Section:
    """One task and model: headline, curves, table and figures."""

    anchor: str
    title: str
    headline: Headline
    explorer: Explorer | None
    table: Table
    costs: Table | None
    colours: list[str]
    pictures: list[Picture]


@dataclass(frozen=True)
class Shards:
    """The distribution of a task's data over the nodes."""

    title: str
    split: str
    facts: dict[str, str]
    heat: sections.HeatMap | None
    picture: Picture | None


def render(results: Results, plots: Sequence[Plot], provenance: Provenance) -> str:
    """The text of report.html."""
    pictures = _pictures(results.directory, plots)
    parts = _sections(results, plots, pictures)
    film = player(results)
    shared_by_runs, run_labels = split_shared_labels([run.labels for run in results.runs])
    shared_by_candidates, candidate_labels = split_shared_labels(
        [
            {"task": selection.task, "model": selection.model, "optimizer": selection.optimizer, "cell": selection.cell}
            for selection in results.selections
            for _ in selection.candidates
        ]
    )
    return (
        _templates()
        .get_template("report.html")
        .render(
            results=results,
            provenance=provenance,
            description=_description(results.directory),
            states=states(results),
            tiles=sections.tiles(results),
            sections=parts,
            player=film,
            selections=results.selections,
            candidate_labels=candidate_labels,
            shared_by_candidates=shared_by_candidates,
            budget=sections.budget(results.selections),
            edges=edge_warnings(results.selections),
            networks=sections.networks(results.runs),
            asked_pictures=[pictures[plot.png] for plot in plots if plot.section == "asked"],
            network_pictures=[pictures[plot.png] for plot in plots if plot.section == "network"],
            shards=_shards(results, pictures),
            failures=sections.failures(results.runs),
            warnings=sections.warnings(results.runs),
            environment=sections.flat(provenance.environment),
            config=_configuration(results.directory),
            runs=results.runs[:MOST_RUNS],
            run_names=[join_labels(labels.values()) for labels in run_labels],
            shared_by_runs=shared_by_runs,
            primary=names.primary(results.metrics, results.cells[0].modes if results.cells else None),
            scripts=scripts(with_plotly=film is not None or any(part.explorer for part in parts)),
        )
    )


def _templates() -> Environment:
    environment = Environment(
        loader=FileSystemLoader(Path(__file__).parent / "templates"),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters |= {
        "number": names.number,
        "plural": plural,
        "label": names.label,
        "ink": svg.ink,
        "spread": _spread,
        "entry": _entry,
        "seeds": seeds,
    }
    return environment


def _spread(summary: Summary | None, metric: str | None) -> str:
    return names.with_spread(summary.mean, summary.std, metric or "") if summary else ""


def _entry(number: Number | None, metric: str) -> str:
    """An entry of a table as text."""
    if number is None:
        return ""
    if metric == TRAIN_SECONDS:
        return f"{number.summary.mean:.3g}"
    return _spread(number.summary, metric) + (f" ({number.seeds})" if number.seeds else "")


def _pictures(directory: Path, plots: Sequence[Plot]) -> dict[Path, Picture]:
    """Every figure by its file; embedded as far as space allows, plots against cost last."""
    room, pictures = MOST_EMBEDDED, {}
    for plot in sorted(plots, key=lambda plot: plot.x in COST_AXES):
        room -= plot.png.stat().st_size
        data = "data:image/png;base64," + base64.b64encode(plot.png.read_bytes()).decode() if room >= 0 else None
        pictures[plot.png] = Picture(plot.title, plot.png.relative_to(directory).as_posix(), data, plot.note)
    return pictures


def _sections(results: Results, plots: Sequence[Plot], pictures: Mapping[Path, Picture]) -> list[Section]:
    styles = Styles.of(results)
    groups = dict.fromkeys((cell.labels["task"], cell.labels["model"]) for cell in results.selected_cells)
    found = []
    for number, (task, model) in enumerate(groups):
        cells = [
            cell for cell in results.selected_cells if (cell.labels["task"], cell.labels["model"]) == (task, model)
        ]
        ranked = report_table(cells)
        looks = [styles(cell.labels["optimizer"], cell.labels["cell"]) for row in ranked.rows if (cell := row.cell)]
        found.append(
            Section(
                anchor=f"section-{number}",
                title=f"{task} · {model}",
                headline=headline(cells, ranked),
                explorer=explorer(cells, styles, results.swept, room=MOST_NUMBERS // len(groups)),
                table=ranked.drop_shared_labels(),
                costs=sections.costs(cells, results.targets),
                colours=[look.colour for look in looks],
                pictures=[pictures[plot.png] for plot in plots if (plot.task, plot.model) == (task, model)],
            )
        )
    return found


def _shards(results: Results, pictures: Mapping[Path, Picture]) -> list[Shards]:
    """One entry per distinct partition."""
    return [
        Shards(
            sections.shards_title(placement, results),
            ", ".join(f"{key} {value}" for key, value in placement.split.items()),
            placement.facts(),
            sections.heat_map(placement),
            pictures.get(placement.png),
        )
        for placement in placements(results)
    ]


def _description(directory: Path) -> str:
    document = read_json(directory / "config.json") if (directory / "config.json").is_file() else {}
    return str(document.get("description") or "")


def _configuration(directory: Path) -> str | None:
    path = directory / "config.json"
    if not path.is_file():
        return None
    text = json.dumps(read_json(path), indent=2, ensure_ascii=False)
    return text if len(text) <= MOST_CONFIGURATION else f"{text[:MOST_CONFIGURATION]}\n... (all of it in config.json)"


# The scripts of report.html: its own, the embedded plotly.js, and a security policy that allows only these two.
#
# plotly.js is 4.8 MB; compressed it takes 2 MB of the page and unpacks in a few hundredths of a second.

_TEMPLATES = Path(__file__).parent / "templates"
_OURS = ("page.js", "curves.js", "player.js")


@dataclass(frozen=True)
class Scripts:
    """``ours`` is the page's script, ``plotly`` the compressed library ("" if the page has no charts).

    ``policy`` is the Content-Security-Policy: nothing is loaded from elsewhere, and only these scripts run, so a name
    that ended up in the page as code would have no effect.
    """

    ours: Markup
    plotly: Markup
    policy: str


def scripts(*, with_plotly: bool) -> Scripts:
    ours = "\n".join(["", *((_TEMPLATES / name).read_text("utf-8") for name in _OURS)])
    packed, checksum = _plotly() if with_plotly else ("", "")
    allowed = [_checksum(ours.encode()), *([checksum] if checksum else [])]
    policy = {
        "default-src": "'none'",
        "img-src": "data: blob:",
        "style-src": "'unsafe-inline'",
        "script-src": " ".join(f"'{one}'" for one in allowed),
        "base-uri": "'none'",
        "form-action": "'none'",
    }
    return Scripts(Markup(ours), Markup(packed), "; ".join(f"{name} {value}" for name, value in policy.items()))


@cache
def _plotly() -> tuple[str, str]:
    """plotly.js, compressed and encoded as base64, and the checksum of the original."""
    code = pkgutil.get_data("plotly", "package_data/plotly.min.js")
    assert code is not None
    return base64.b64encode(gzip.compress(code, 6, mtime=0)).decode(), _checksum(code)


def _checksum(code: bytes) -> str:
    return f"sha256-{base64.b64encode(hashlib.sha256(code).digest()).decode()}"
