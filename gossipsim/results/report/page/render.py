"""Renders report.html, a single file that loads nothing else."""

import base64
import gzip
import json
import re
import string
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from jinja2 import Environment, FileSystemLoader, StrictUndefined, Template
from markupsafe import Markup

from gossipsim.results.cell_names import CellNames, name_section
from gossipsim.results.cells import (
    Run,
    clamp_rounding_error,
    format_seeds,
    format_verdicts,
    get_full_label,
    label_metric,
    name_label,
)
from gossipsim.results.coordinates import Coordinates
from gossipsim.results.files import read_json
from gossipsim.results.lead import Lead, choose_lead, name_figure_metric
from gossipsim.results.metrics import COST_AXES, format_label
from gossipsim.results.numbers import format_number
from gossipsim.results.private_paths import drop_folders, hide_paths
from gossipsim.results.races import get_task_and_model
from gossipsim.results.report import metrics as report_metrics
from gossipsim.results.report.composition import Composition
from gossipsim.results.report.costs import build_cost_table, build_traffic_table, has_network_traffic
from gossipsim.results.report.facets import choose_facets, list_settings
from gossipsim.results.report.figures.partition import Placement, collect_placements
from gossipsim.results.report.figures.saving import Plot, encode_preview, is_wide
from gossipsim.results.report.opening import Opening, choose_opening
from gossipsim.results.report.page import sections, svg
from gossipsim.results.report.page.explorer import MAX_NUMBERS, Explorer, build_explorer, format_script_json
from gossipsim.results.report.page.headline import Headline, build_headline
from gossipsim.results.report.page.player import build_player
from gossipsim.results.report.page.question import describe_question
from gossipsim.results.report.page.reproduction import list_run_settings, plan_reproduction
from gossipsim.results.report.page.scripts import TEMPLATES, build_scripts
from gossipsim.results.report.page.sheets import typeset_sheet
from gossipsim.results.report.provenance import Provenance, count_states, format_count, list_engines
from gossipsim.results.report.style import Styles
from gossipsim.results.report.tables import Table, build_first_table, build_report_table, group_by_folder
from gossipsim.results.report.tuning import describe_protocol
from gossipsim.results.report.typesetting import format_latex_entry
from gossipsim.results.rivals import compares_topologies
from gossipsim.results.run_warnings import merge_stored_warnings
from gossipsim.results.selection import format_edge_warnings, warn_about_sparse_evaluations
from gossipsim.results.sharing import RUNNING_AT, format_progress
from gossipsim.results.short_labels import shorten_labels
from gossipsim.results.study import Study
from gossipsim.results.within_round import advise_on_axis, advise_on_targets
from gossipsim.utils.containers import flatten_nested
from gossipsim.utils.text import escape_markdown

# These keep the page below 8 MB, whatever the experiment; what is beyond them is in the experiment's folder.
MAX_EMBEDDED_BYTES = 3_200_000  # of images in base64
MAX_RUNS = 1000

_ESCAPES = "<!-- escapes -->"


@dataclass(frozen=True)
class Picture:
    """A figure on the page; ``data`` is None if it is only in the folder.

    ``data`` is a preview, and ``drawing`` the compressed SVG file for exports.
    A ``wide`` figure takes two columns. ``call`` draws it in Python. ``name`` is the name of its exports.
    """

    title: str
    path: str
    data: str | None
    caption: str = ""
    wide: bool = False
    call: str = ""
    name: str = ""
    drawing: Markup = field(default_factory=Markup)


@dataclass(frozen=True)
class Section:
    """One task and model: headline, tables, curves and figures."""

    anchor: str
    title: str
    lead: Lead
    setup: str
    headline: Headline
    question: Markup
    opening: Picture | None
    explorer: Explorer | None
    comparison: Table | None
    table: Table
    costs: Table | None
    traffic: Table | None
    used_network: bool
    colors: list[str]
    pictures: list[Picture]
    advice: list[str]
    shares_random_graph: bool
    has_redrawn_graph: bool
    failures: int


@dataclass(frozen=True)
class Shards:
    """The distribution of a task's data over the nodes."""

    title: str
    split: str
    placement: Placement
    shades: list[list[float]] | None
    picture: Picture | None


def render_page(results: Study, plots: Sequence[Plot], provenance: Provenance, metric: str | None = None) -> str:
    """The text of report.html."""
    stored = results  # the setup has the full labels
    results = shorten_labels(results)
    pictures = _embed_pictures(results, plots)
    parts = _build_sections(results.winners, [plot for plot in plots if plot.section != "tuning"], pictures, metric)
    film = build_player(results.winners)
    by_section = defaultdict(list)
    for plot in plots:
        by_section[plot.section].append(pictures[plot.png])
    environment = flatten_nested(provenance.environment)
    config_path = results.directory / "config.json"
    config = read_json(config_path) if config_path.is_file() else None
    page = _load_template().render(
        results=results,
        provenance=provenance,
        description=str((config or {}).get("description") or ""),
        progress=_describe_progress(results),
        states=count_states(results),
        engines=list_engines(results.runs),
        tiles=sections.build_tiles(stored),
        sections=parts,
        player=film,
        selections=results.selections,
        protocol=describe_protocol(results),
        candidate_names=CellNames(_locate_candidates(results)),
        tuning_pictures=by_section["tuning"],
        edges=format_edge_warnings(results.selections) + warn_about_sparse_evaluations(results.selections),
        networks=sections.build_networks(stored.runs),
        asked_pictures=[each for each in by_section["asked"] if not any(each is part.opening for part in parts)],
        network_pictures=by_section["network"],
        shards=_build_shards(stored, pictures),
        failures=sections.list_failures(results.runs),
        warnings=merge_stored_warnings(results.runs),
        environment={path: sections.format_property(value) for path, value in environment.items()},
        reproduction=plan_reproduction(stored, provenance),
        settings=list_run_settings(results),
        runs=results.runs[:MAX_RUNS],
        max_runs=MAX_RUNS,
        run_names=CellNames(run.coordinates for run in results.runs),
        primary=choose_lead(results.cells, metric).metric,
        scripts=build_scripts(with_plotly=film is not None or any(part.explorer for part in parts)),
    )
    return page.replace(_ESCAPES, _list_escapes(page))


def _list_escapes(page: str) -> str:
    """For the script that exports tables: the characters of the page that Markdown writes differently."""
    characters = sorted({*page, *string.punctuation} - set(string.whitespace))
    escapes = {character: escaped for character in characters if (escaped := escape_markdown(character)) != character}
    return format_script_json(**escapes)


def _describe_progress(results: Study) -> str:
    """A sentence for the copy of a running sweep; otherwise ""."""
    path = results.directory / "resolved.json"
    date = read_json(path).get(RUNNING_AT) if path.is_file() else None
    return f"The sweep is still running. As of {date}, {format_progress(results)}." if date else ""


def _locate_candidates(results: Study) -> list[Coordinates]:
    """For each row of the table of tuning, the coordinates of its method."""
    rows = []
    for selection in results.selections:
        method = selection.standing.coordinates.replace_labels(optimizer=selection.optimizer)
        rows += [method] * len(selection.candidates)
    return rows


def _load_template() -> Template:
    environment = Environment(
        loader=FileSystemLoader(TEMPLATES),
        autoescape=True,
        finalize=_hide_paths_in_text,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters |= {
        "number": format_number,
        "final": _format_final_value,
        "plural": format_count,
        "engines": list_engines,
        "label": label_metric,
        "heading": name_label,
        "ink": svg.to_css_color,
        "spread": report_metrics.format_summary,
        "latex": format_latex_entry,
        "typeset": typeset_sheet,
        "seeds": format_seeds,
        "verdicts": format_verdicts,
        "without_folders": drop_folders,
    }
    return environment.get_template("report.html")


def _hide_paths_in_text(value: object) -> object:
    """People send the page to others. Scripts, images and names such as plots/C++/MLP/ only seem to have paths."""
    if not isinstance(value, str) or isinstance(value, Markup):
        return value
    return value if value.startswith(("data:image/", "plots/", "tables/")) else hide_paths(value)


def _format_final_value(run: Run, metric: str) -> str:
    """Only a complete run has a final value; the last number of any other run is not shown as one."""
    value = run.value(metric)
    if value is None or run.status != "complete":
        return "–"
    return format_number(clamp_rounding_error(value, metric, [run]), metric)


def _embed_pictures(results: Study, plots: Sequence[Plot]) -> dict[Path, Picture]:
    """Every figure by its file; embedded while there is space: the user's own, final values, then curves."""
    bytes_left, pictures = MAX_EMBEDDED_BYTES, {}
    names = _name_exports(results, plots)
    for plot in sorted(plots, key=lambda plot: (plot.section != "asked", plot.section != "final", plot.x in COST_AXES)):
        path = plot.png.relative_to(results.directory).as_posix()
        caption = f"{_describe_plot(results, plot)} {plot.note}".rstrip()
        picture = Picture(
            plot.title, path, None, caption, is_wide(plot.png), _format_call(results, plot), names[plot.png]
        )
        if bytes_left >= 0:
            preview = plot.preview or encode_preview(plot.png)
            drawing = base64.b64encode(gzip.compress(plot.png.with_suffix(".svg").read_bytes(), mtime=0)).decode()
            bytes_left -= len(preview) + len(drawing)
            if bytes_left >= 0:
                picture = replace(picture, data=f"data:image/png;base64,{preview}", drawing=Markup(drawing))
        pictures[plot.png] = picture
    return pictures


def _name_exports(results: Study, plots: Sequence[Plot]) -> dict[Path, str]:
    """A name for each figure: its path below plots/, without a task or a model that all figures share."""
    paths = {plot.png: plot.png.relative_to(results.directory / "plots") for plot in plots}
    folders = [path.parent.parts for path in paths.values()]
    shared = [depth for depth in (0, 1) if len({parts[depth] for parts in folders if len(parts) > depth}) == 1]
    names = {}
    for png, path in paths.items():
        own_folders = [part for depth, part in enumerate(path.parent.parts) if depth not in shared]
        names[png] = "_".join([*own_folders, path.stem])
    return names


def _describe_plot(results: Study, plot: Plot) -> str:
    """The first sentence of a caption. The title of a user's figure is only its name."""
    subject = "The figure"
    content = plot.title
    for figure in results.figures:
        if (plot.section, plot.title) == ("asked", figure.name):
            metric = format_label(name_figure_metric(results.cells, figure))
            axis = format_label(figure.over.rpartition(".")[2])
            subject = f"The figure “{figure.name}”"
            content = f"{metric} against {axis}"
    content = re.sub(r", (.+) against ", r" (\1) against ", content)  # as in "test accuracy, worst node"
    return f"{subject} shows the {content}."


def _format_call(results: Study, plot: Plot) -> str:
    if not plot.call:
        return ""
    if plot.task and len(set(map(get_task_and_model, results.cells))) > 1:
        task = json.dumps(get_full_label(results.runs[0], "task", plot.task), ensure_ascii=False)
        model = json.dumps(get_full_label(results.runs[0], "model", plot.model), ensure_ascii=False)
        return f"results.where(task={task}, model={model}).{plot.call}"
    return f"results.{plot.call}"


def _build_sections(
    results: Study, plots: Sequence[Plot], pictures: Mapping[Path, Picture], metric: str | None
) -> list[Section]:
    styles, parts = Styles.from_cells(results.cells), Composition.from_cells(results.cells)
    groups = group_by_folder(results, "tables")
    asked = [plot for plot in plots if plot.section == "asked"]
    page_sections = []
    for index, cells in enumerate(groups.values()):
        task, model = get_task_and_model(cells[0])
        lead = choose_lead(cells, metric, results.figures)
        table = build_report_table(cells, lead)
        settings = list_settings(cells, styles, parts)
        facets = choose_facets([cell for cell in cells if cell.plotted], styles, parts)
        own_plots = [plot for plot in plots if (plot.task, plot.model) == (task, model)]
        opening = choose_opening(cells, lead, results.figures if metric is None else ())
        first_plot = _find_plot(opening, [*own_plots, *asked])
        asked = [plot for plot in asked if plot is not first_plot]  # a figure of several models is shown once
        first_table = None
        if lead.averaged or (lead.metric and len(cells) > 1):
            # Tuned values would push the numbers out of view.
            first_table = build_first_table(cells, settings, lead).drop_labels("tuned").condense()
        page_sections.append(
            Section(
                anchor=f"section-{index}",
                title=name_section(task, model),
                lead=lead,
                setup=sections.describe_setup(cells),
                headline=build_headline(cells, settings, lead, opening),
                question=describe_question(results, cells, lead, opening, metric),
                opening=pictures[first_plot.png] if first_plot else None,
                explorer=build_explorer(cells, facets, lead, max_numbers=MAX_NUMBERS // len(groups)),
                comparison=first_table,
                table=table.drop_labels("n").condense(),
                costs=build_cost_table(cells, results.targets),
                traffic=build_traffic_table(cells),
                used_network=has_network_traffic(cells),
                colors=[facets.styles.of(row.cell).color for row in table.rows if row.cell],
                pictures=[pictures[plot.png] for plot in own_plots if plot is not first_plot],
                advice=advise_on_axis(cells, "round") + advise_on_targets(cells, results.targets),
                shares_random_graph=any(map(sections.shares_random_graph, cells)),
                has_redrawn_graph=any(map(sections.has_redrawn_graph, cells)),
                failures=sum(run.status in ("diverged", "failed") for cell in cells for run in cell.runs),
            )
        )
    return page_sections


def _find_plot(opening: Opening, plots: Sequence[Plot]) -> Plot | None:
    if opening.figure is not None:
        return next((plot for plot in plots if (plot.section, plot.title) == ("asked", opening.figure.name)), None)
    if opening.kind == "curves":
        return next((plot for plot in plots if plot.section == "curves" and plot.subject == opening.subject), None)
    if opening.kind in ("trade", "final"):  # not every sweep has a figure over that axis
        axes = opening.over, "topology" if compares_topologies(opening.cells) else "optimizer"
        finals = [plot for plot in plots if plot.section == "final"]
        return min(finals, key=lambda plot: [plot.x != axis for axis in axes], default=None)
    return next((plot for plot in plots if plot.section == "final" and plot.subject == opening.subject), None)


def _build_shards(results: Study, pictures: Mapping[Path, Picture]) -> list[Shards]:
    """One entry per distinct partition."""
    return [
        Shards(
            sections.format_shards_title(placement, results),
            ", ".join(f"{key} {value}" for key, value in placement.split.items()),
            placement,
            sections.compute_shades(placement),
            pictures.get(placement.png),
        )
        for placement in collect_placements(results)
    ]
