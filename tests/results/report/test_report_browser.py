"""report.html in Chromium: it loads nothing, and what can be clicked does what it says."""

from __future__ import annotations

import csv
import itertools
import json
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np
import pytest
from matplotlib import pyplot
from PIL import Image

from gossipsim.results import load, report, write_text
from gossipsim.results.report.page import render as pages
from gossipsim.results.report.provenance import Provenance
from gossipsim.results.tables import write_tables
from tests import warm
from tests.helpers import config
from tests.results import fake_experiment

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
SWITCHES = ["--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"]
SWITCHES += ["--disable-component-update", "--disable-sync"]
EXPLORER = "#section-0 .explorer"
# A new browser needs seconds of processor time for its first chart, and other tests can take nine tenths of that time.
PATIENCE_MS = 300_000

sync_api = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium")


def write_frames(folder: Path, nodes: int) -> None:
    """Nodes that part and come together again; each is evaluated every 20 steps."""
    draws = np.random.default_rng(nodes)
    frames = []
    for step in range(0, 221, 2):
        scale = 1e-15 if step == 0 else 0.5 * np.exp(-0.02 * step)
        frames.append({"step": step, "round": step, "distance": (scale * draws.uniform(0.2, 1, nodes)).tolist()})
        if step % 20 == 0:
            frames[-1]["local_test_accuracy"] = [None, *draws.uniform(0.1, 1, nodes - 1).tolist()]
    fake_experiment.write_lines(folder / "nodes.jsonl", frames)


def write_page(directory: Path, **options: Any) -> Path:
    """An experiment and its page, without the figures, which take longer than all else."""
    fake_experiment.experiment(directory, **options)
    for run in load(directory).runs:
        if run.status == "complete":
            write_frames(run.directory, int(run.swept.get("network.nodes", 4)))
    write_tables(directory)
    results = load(directory)
    write_text(directory / "report.html", pages.render_page(results, [], Provenance.of(results)))
    return directory / "report.html"


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with sync_api.sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=CHROMIUM, args=SWITCHES)
        yield chromium
        chromium.close()


def create_context(browser: Any, **options: Any) -> Any:
    context = browser.new_context(**options)
    context.set_default_timeout(PATIENCE_MS)
    return context


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    statuses = {
        ("MLP", "SGD", "nodes=4, cycle_graph", 0): "failed",
        ("MLP", "SGD", "nodes=4, cycle_graph", 1): "diverged",
    }
    directory = tmp_path_factory.mktemp("workflow") / "exp_0001"
    return write_page(directory, models=("MLP",), statuses=statuses)


@pytest.fixture(scope="module")
def opened(browser: Any, file: Path) -> Iterator[tuple[Any, list[str], list[str]]]:
    """The page with what it asked of the network and what it complained of."""
    context = create_context(browser, viewport={"width": 1200, "height": 900}, color_scheme="light")
    context.route(lambda url: not url.startswith(("file:", "data:", "blob:")), lambda route: route.abort())
    tab = context.new_page()
    requests: list[str] = []
    complaints: list[str] = []
    tab.on("request", lambda request: requests.append(request.url))
    tab.on("console", lambda message: complaints.append(message.text) if message.type in ("error", "warning") else None)
    tab.on("pageerror", lambda error: complaints.append(str(error)))
    tab.goto(file.as_uri())
    tab.locator(f"{EXPLORER} .scatterlayer .trace").first.wait_for()
    yield tab, requests, complaints
    assert complaints == []
    context.close()


@pytest.fixture
def tab(opened: tuple[Any, list[str], list[str]], file: Path) -> Any:
    """The page as it was when it was opened."""
    tab = opened[0]
    tab.evaluate("localStorage.clear()")
    tab.goto(file.as_uri())
    tab.locator(f"{EXPLORER} .scatterlayer .trace").first.wait_for()
    return tab


def drawn_lines(tab: Any) -> int:
    """Curves in the first chart, bands not counted."""
    return int(
        tab.evaluate("document.querySelector('#section-0 .chart').data.filter((one) => one.fill === undefined).length")
    )


def wait_for_lines(tab: Any, count: int) -> None:
    tab.locator(f"{EXPLORER} .shown").filter(has_text=f"{count} of 7 curves").wait_for()
    tab.wait_for_timeout(50)
    assert drawn_lines(tab) == count


def axis(tab: Any, name: str) -> dict[str, Any]:
    tab.wait_for_timeout(50)
    layout: dict[str, Any] = json.loads(
        tab.evaluate(f"JSON.stringify(document.querySelector('#section-0 .chart').layout.{name})")
    )
    return layout


def fills(tab: Any) -> list[str]:
    found: list[str] = tab.locator("#player circle").evaluate_all("(all) => all.map((one) => one.style.fill)")
    return found


@pytest.mark.slow
def test_page_makes_no_network_requests(opened: tuple[Any, list[str], list[str]], file: Path) -> None:
    tab, requests, complaints = opened
    tab.evaluate("scrollTo(0, document.body.scrollHeight)")
    tab.locator("#player .beside .scatterlayer .trace").first.wait_for(state="attached")
    assert {url for url in requests if not url.startswith(("data:", "blob:"))} == {file.as_uri()}
    assert complaints == []
    buttons = tab.locator(".modebar-btn").evaluate_all("(all) => all.map((one) => one.dataset.title)")
    assert set(buttons) == {"Zoom", "Pan", "Zoom in", "Zoom out", "Reset axes"}


@pytest.mark.slow
def test_a_click_in_the_legend_hides_a_curve(tab: Any) -> None:
    wait_for_lines(tab, 7)  # of 8 cells one has no complete run
    item = tab.locator(f"{EXPLORER} .item").first
    item.click()
    wait_for_lines(tab, 6)
    assert item.get_attribute("aria-pressed") == "false"
    tab.locator(f"{EXPLORER} .whole").first.click()  # the first optimizer of the configuration, which has 3 of them
    wait_for_lines(tab, 4)
    tab.locator(f"{EXPLORER} .bulk button[value=all]").click()
    wait_for_lines(tab, 7)
    item.dblclick()
    wait_for_lines(tab, 1)


@pytest.mark.slow
def test_filters_leave_the_curves_that_have_the_values(tab: Any) -> None:
    tab.locator(f"{EXPLORER} .pill", has_text="complete_graph").click()
    wait_for_lines(tab, 3)
    titles = tab.locator(f"{EXPLORER} .item:visible").evaluate_all("(all) => all.map((one) => one.title)")
    assert len(titles) == 3
    assert all("cycle_graph" in title for title in titles)
    tab.locator(f"{EXPLORER} .pill", has_text="complete_graph").dblclick()
    wait_for_lines(tab, 4)


@pytest.mark.slow
def test_the_reader_chooses_panels_and_colors(tab: Any) -> None:
    tab.locator(f"{EXPLORER} .split").select_option(label="optimizer")
    tab.locator(f"{EXPLORER} .paint").select_option(label="topology")
    wait_for_lines(tab, 7)
    assert [each["text"] for each in axis(tab, "annotations")] == ["SGD", "StochasticFrankWolfe"]
    lines = tab.evaluate("document.querySelector('#section-0 .chart').data.filter((one) => one.name)")
    assert len({(line["xaxis"], line["name"].startswith("SGD")) for line in lines}) == 2
    assert len({(line["line"]["color"], "cycle" in line["name"]) for line in lines}) == 2
    assert len({(line["xaxis"], line["line"]["color"], line["line"]["dash"]) for line in lines}) == 7
    samples = tab.locator(f"{EXPLORER} .sample").evaluate_all("(all) => all.map((one) => one.style.cssText)")
    assert len(set(samples)) == 2
    tab.locator(f"{EXPLORER} .split").select_option("none")
    wait_for_lines(tab, 7)
    assert tab.locator(f"{EXPLORER} .subplot").count() == 1


@pytest.mark.slow
def test_tables_ignore_the_filters_and_copy_as_rows_and_columns(tab: Any) -> None:
    tab.context.grant_permissions(["clipboard-read", "clipboard-write"])
    for name in ("cycle_graph", "StochasticFrankWolfe"):
        tab.locator(f"{EXPLORER} .pill", has_text=name).click()
    wait_for_lines(tab, 2)
    assert tab.locator("#section-0 table.ranked tbody tr:visible").count() == 8
    tab.locator("#section-0 .comparison button", has_text="Copy").click()
    tab.locator("#section-0 .comparison button", has_text="Copied").wait_for()
    head, *rows = (line.split("\t") for line in tab.evaluate("navigator.clipboard.readText()").strip().splitlines())
    assert head[:3] == ["optimizer", "nodes", "topology"]
    assert list(map(len, rows)) == [7] * 8


@pytest.mark.slow
def test_metric_axis_and_scale_can_be_chosen(tab: Any) -> None:
    assert axis(tab, "xaxis3")["title"]["text"] == "epoch"
    assert axis(tab, "yaxis")["type"] == "linear"
    tab.locator(f"{EXPLORER} .axis").select_option("bytes_sent")
    assert axis(tab, "xaxis3")["title"]["text"] == "bytes sent"
    tab.locator(f"{EXPLORER} .metric").select_option(label="train loss, averaged model")
    assert axis(tab, "yaxis")["title"]["text"] == "train loss,<br>averaged model"
    assert axis(tab, "yaxis")["type"] == "log"
    tab.locator(f"{EXPLORER} .scale[value=linear]").click()
    assert axis(tab, "yaxis")["type"] == "linear"
    tab.locator(f"{EXPLORER} .metric").select_option(label="batch loss")
    assert axis(tab, "xaxis3")["title"]["text"] == "step"


@pytest.mark.slow
def test_curves_are_the_means_of_the_runs(tab: Any, file: Path) -> None:
    tab.locator(f"{EXPLORER} .metric").select_option(label="train loss, averaged model")
    axis(tab, "xaxis")
    chart = (
        "document.querySelector('#section-0 .chart').data.find((one) => one.name?.startsWith('StochasticFrankWolfe'))"
    )
    line = json.loads(tab.evaluate(f"JSON.stringify({chart})"))
    cell = next(cell for cell in load(file.parent).cells if " · ".join(cell.labels.values()).endswith(line["name"]))
    expected = np.mean([[record["train_loss"] for record in run.history] for run in cell.complete], axis=0)
    np.testing.assert_allclose(line["y"], expected, rtol=1e-4)
    assert "± " in line["hovertext"][3]


@pytest.mark.slow
def test_the_slider_moves_the_nodes(tab: Any) -> None:
    tab.locator("#player").scroll_into_view_if_needed()
    before = fills(tab)
    assert len(before) == 4
    slider = tab.locator("#player .frame")
    slider.focus()
    for _ in range(3):
        slider.press("ArrowRight")
    assert fills(tab) != before
    step = int(tab.locator("#player .when").inner_text().split()[1])
    assert step > 0
    tab.locator("#player .shade").select_option(index=1)
    accuracy = fills(tab)
    assert accuracy[0] == "var(--line)"  # not evaluated
    assert len(set(accuracy[1:])) == 3
    tab.locator("#player .graph").focus()
    tab.locator("#player .graph").press("ArrowRight")
    assert tab.locator("#tip").inner_text().startswith("node 0 · 150 samples · distance ")


@pytest.mark.slow
def test_player_plays_and_pauses(tab: Any) -> None:
    # The page clicks itself, since the film could end between two commands to a busy browser.
    label, place = tab.locator("#player .play").evaluate(
        """async (play) => {
          const slider = document.querySelector("#player .frame");
          play.click();
          for (let frame = 0; frame < 100 && slider.value === "0"; frame++) await new Promise(requestAnimationFrame);
          const label = play.ariaLabel;
          play.click();
          return [label, Number(slider.value)];
        }"""
    )
    assert label == "pause"
    assert place > 0
    tab.wait_for_timeout(200)
    assert int(tab.locator("#player .frame").input_value()) == place


@pytest.mark.slow
def test_another_run_has_its_own_graph(tab: Any) -> None:
    tab.locator("#player .film").select_option(index=3)
    assert tab.locator("#player circle").count() == 8


@pytest.mark.slow
def test_theme_button_changes_the_colors(tab: Any) -> None:
    background = "getComputedStyle(document.body).backgroundColor"
    light = tab.evaluate(background)
    button = tab.locator("#theme")
    assert button.get_attribute("aria-pressed") == "false"
    button.click()
    assert button.get_attribute("aria-pressed") == "true"
    dark = tab.evaluate(background)
    assert dark != light
    tab.reload()
    assert tab.evaluate(background) == dark


@pytest.mark.slow
def test_table_header_sorts_its_column(tab: Any) -> None:
    head = tab.locator("#section-0 table.ranked th", has_text="train loss").first
    column = head.evaluate("(one) => one.cellIndex")
    head.focus()
    head.press("Enter")
    cells = tab.locator(f"#section-0 table.ranked td:nth-child({column + 1})")
    values = [float(value) for value in cells.evaluate_all("(all) => all.map((one) => one.dataset.value)") if value]
    assert len(values) == 7
    assert values == sorted(values)


@pytest.mark.slow
@pytest.mark.parametrize(
    "labels",
    [
        ["-1", "1e-05", "0.05", "0.3", "30.0", "1,200", "1000000.0"],
        ["Adam(lr=0.3)", "SGD", "SGD(lr=0.05)", "SGD(lr=0.3)"],
        ["900 B", "300 kB", "3 MB"],
        ["top-2", "top-10"],
    ],
)
def test_labels_sort_by_their_numbers(labels: list[str], opened: tuple[Any, list[str], list[str]]) -> None:
    assert opened[0].evaluate("(labels) => labels.toReversed().sort(compareLabels)", labels) == labels


@pytest.mark.release
def test_page_scrolls_only_vertically_on_a_phone(browser: Any, file: Path) -> None:
    context = create_context(browser, viewport={"width": 390, "height": 800}, has_touch=True, is_mobile=True)
    tab = context.new_page()
    tab.goto(file.as_uri())
    tab.locator(f"{EXPLORER} .scatterlayer .trace").first.wait_for()
    tab.evaluate("scrollTo(0, document.body.scrollHeight)")
    tab.locator("#player .beside .scatterlayer .trace").first.wait_for(state="attached")
    assert tab.evaluate("document.documentElement.scrollWidth") <= 390
    context.close()


@pytest.mark.release
def test_printed_page_is_white_and_expanded(browser: Any, file: Path) -> None:
    context = create_context(browser, color_scheme="dark")
    tab = context.new_page()
    tab.goto(file.as_uri())
    tab.locator(f"{EXPLORER} .scatterlayer .trace").first.wait_for()
    closed = tab.locator("details:not([open])").count()
    assert closed
    tab.evaluate("dispatchEvent(new Event('beforeprint'))")
    tab.wait_for_timeout(100)
    assert tab.locator("details:not([open])").count() == 0
    assert tab.evaluate("document.querySelector('#section-0 .chart').layout.width") == 680
    assert tab.evaluate("getComputedStyle(document.body).backgroundColor") == "rgb(251, 252, 253)"
    tab.evaluate("dispatchEvent(new Event('afterprint'))")
    assert tab.locator("details:not([open])").count() == closed
    context.close()


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("pdftotext"), reason="needs pdftotext")
def test_printed_page_has_every_column(tab: Any, tmp_path: Path) -> None:
    columns = [f"{column}0.1234±0.0056" for column in range(100, 130)]
    table = tab.locator("#section-0 table.ranked")
    table.evaluate(
        """(table, texts) => texts.forEach((text) => {
          for (const row of table.rows) row.appendChild(row.lastElementChild.cloneNode()).textContent = text;
        })""",
        columns,
    )
    entries = table.locator("td.number").all_text_contents()
    tab.pdf(path=tmp_path / "page.pdf", format="A4")
    printed = subprocess.check_output(["pdftotext", "-raw", tmp_path / "page.pdf", "-"], text=True)
    printed = "".join(printed.split())
    assert [text for text in entries if "".join(text.split()) not in printed] == []
    assert re.search(r"seed0·step\d+·round\d+", printed)
    assert tab.locator(".paper").count() == 0


@pytest.mark.slow
def test_script_in_a_name_does_not_run(browser: Any, tmp_path: Path) -> None:
    name = "</script><img src=x onerror=alert(1)><b>%{x}"
    file = write_page(tmp_path / "exp_0001", models=(name,), optimizers=(name,), cells={name: {"a.b": name}}, name=name)
    tab = create_context(browser).new_page()
    problems: list[str] = []
    tab.on("dialog", lambda dialog: (problems.append(dialog.message), dialog.dismiss()))
    tab.on("pageerror", lambda error: problems.append(str(error)))
    tab.goto(file.as_uri())
    tab.locator(f"{EXPLORER} .scatterlayer .trace").first.wait_for()
    assert problems == []
    assert tab.locator("h1").inner_text() == name
    assert tab.locator("img").count() == 0
    tab.context.close()


def run_shown_call(tab: Any) -> Any:
    """The axes of the call below the curves, after a check that it draws the curves of the page."""
    scope: dict[str, Any] = {}
    exec(tab.locator(f"{EXPLORER} .call").inner_text(), scope)
    figure = scope["ax"].figure
    figure.canvas.draw()
    traces = tab.evaluate("document.querySelector('#section-0 .chart').data.filter((one) => one.fill === undefined)")
    ends = [line.get_ydata()[-1] for axes in figure.axes for line in axes.lines]
    assert sorted(ends) == pytest.approx(sorted(trace["y"][-1] for trace in traces), rel=1e-4)
    assert sum(bool(axes.lines) for axes in figure.axes) == len({trace["xaxis"] for trace in traces})
    pyplot.close(figure)
    return scope["ax"]


@pytest.mark.slow
def test_chosen_view_survives_a_reload_and_has_a_call_that_draws_it(
    tab: Any, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(file.parent)
    assert file.parent.name not in tab.locator(f"{EXPLORER} .call").inner_text()
    run_shown_call(tab)
    tab.locator(f"{EXPLORER} .split").select_option(label="optimizer")
    tab.locator(f"{EXPLORER} .paint").select_option(label="topology")
    tab.locator(f"{EXPLORER} .axis").select_option("bytes_sent")
    tab.locator(f"{EXPLORER} .log-x").check()
    tab.locator(f"{EXPLORER} .pill").filter(has_text="4").click()
    wait_for_lines(tab, 4)
    call = tab.locator(f"{EXPLORER} .call").inner_text()
    assert '.where(nodes="8")' in call

    tab.reload()
    tab.locator(f"{EXPLORER} .scatterlayer .trace").first.wait_for()
    assert tab.locator(f"{EXPLORER} .call").inner_text() == call
    assert tab.evaluate("document.querySelector('#section-0 .chart').layout.xaxis.type") == "log"
    axes = run_shown_call(tab)
    assert axes.get_xscale() == "log"
    assert axes.get_xlim()[0] > 0
    assert len({line.get_color() for panel in axes.figure.axes for line in panel.lines}) == 2


@pytest.mark.slow
def test_downloaded_figure_has_a_legend(tab: Any) -> None:
    tab.locator(f"{EXPLORER} .split").select_option("none")
    wait_for_lines(tab, 7)
    with tab.expect_download() as download:
        tab.locator(f"{EXPLORER} .download", has_text="SVG").click()
    text = Path(download.value.path()).read_text()
    assert text.count('class="legendtext"') == 7
    assert "SGD, nodes=8, cycle_graph" in text


def save(tab: Any, button: Any) -> Path:
    with tab.expect_download() as download:
        button.click()
    return Path(download.value.path())


@pytest.mark.slow
def test_curves_are_exported_after_a_panel_has_disappeared(tab: Any) -> None:
    tab.locator(f"{EXPLORER} .split").select_option(label="topology")
    wait_for_lines(tab, 7)
    tab.locator(f"{EXPLORER} .pill", has_text="complete_graph").click()
    wait_for_lines(tab, 3)
    drawing = save(tab, tab.locator(f"{EXPLORER} .download", has_text="SVG")).read_text()
    assert (drawing.count('class="legendtext"'), "cycle_graph" in drawing, "complete" in drawing) == (3, True, False)
    tab.locator(f"{EXPLORER} .item:visible").first.dblclick()
    wait_for_lines(tab, 1)
    assert save(tab, tab.locator(f"{EXPLORER} .download", has_text="PNG")).read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_an_export_that_fails_says_so(tab: Any) -> None:
    tab.evaluate("Plotly.downloadImage = () => Promise.reject(new Error('no memory')); undefined")
    tab.locator(f"{EXPLORER} .download", has_text="PNG").click()
    assert tab.get_by_role("alert").inner_text() == "The export failed: no memory"


@pytest.mark.slow
def test_a_cell_without_a_curve_is_named_with_the_reason(tab: Any) -> None:
    for name in ("8", "complete_graph", "StochasticFrankWolfe"):
        tab.locator(f"{EXPLORER} .pill", has_text=name).click()
    wait_for_lines(tab, 0)
    for part in (".without-curve", ".call"):
        assert "cycle_graph (1 run failed, 1 run diverged)" in tab.locator(f"{EXPLORER} {part}").inner_text()


@pytest.mark.slow(only=["390"])
@pytest.mark.parametrize("width", [390, 1200])
def test_a_scrolled_table_keeps_the_names_of_its_rows(browser: Any, file: Path, width: int) -> None:
    tab = create_context(browser, viewport={"width": width, "height": 800}).new_page()
    tab.goto(file.as_uri())
    frame = tab.locator(".scroll:has(.ranked)")
    names = frame.locator("tbody tr").first.locator(".name:visible")
    sync_api.expect(names).to_have_count(1 if width == 390 else 3, timeout=PATIENCE_MS)
    sync_api.expect(names.first).to_have_css("left", "0px", timeout=PATIENCE_MS)
    places = [name.bounding_box()["x"] for name in names.all()]
    assert frame.evaluate("(one) => { one.scrollLeft = 300; return one.scrollLeft; }") > 0
    assert [name.bounding_box()["x"] for name in names.all()] == pytest.approx(places, abs=1)
    assert tab.locator("nav.continues").count() == (width == 390)
    tab.context.close()


@pytest.fixture(scope="module")
def lone_report(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A page with figures, in a folder of its own."""
    directory = tmp_path_factory.mktemp("whole") / "exp_0001"
    fake_experiment.experiment(directory, models=("M",), optimizers=("=SGD_50% α|β", "[Adam] & #2"), seeds=range(6))
    return Path(shutil.copy(report.build(directory), tmp_path_factory.mktemp("alone")))


@pytest.fixture
def dark_tab(browser: Any, lone_report: Path) -> Iterator[Any]:
    context = create_context(browser, viewport={"width": 1200, "height": 900}, color_scheme="dark")
    tab = context.new_page()
    tab.goto(lone_report.as_uri())
    tab.evaluate("document.querySelectorAll('details').forEach((one) => { one.open = true; })")
    tab.locator(f"{EXPLORER} .scatterlayer .trace").first.wait_for()
    yield tab
    context.close()


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs pdflatex")
def test_each_table_of_a_lone_report_exports_what_it_shows(dark_tab: Any, tmp_path: Path) -> None:
    tab = dark_tab
    assert tab.locator("a:not([href^='#'])").count() == 0
    tab.locator("#section-0 table.ranked th").first.click()
    sheets = tab.locator(".sheet").all()
    assert len(sheets) >= 3
    for index, sheet in enumerate(sheets):
        shown = [row.locator("td").all_text_contents() for row in sheet.locator("tbody tr:visible").all()]
        latex, markdown, table = (
            save(tab, sheet.locator(f"button[value={suffix}]")).read_text() for suffix in ("tex", "md", "csv")
        )
        rows = [line for line in markdown.splitlines() if line.startswith("|")][2:]
        unescaped = [re.sub(r"\\(.)|\*\*", r"\1", row) for row in rows]
        assert unescaped == [f"| {' | '.join(row)} |" for row in shown]
        _, *records = csv.reader(table.splitlines())
        assert [record[0].strip() for record in records] == [row[0] for row in shown]
        assert latex.count(r" \\") == latex.count(r"\midrule") // 2 * (1 + len(shown)) + 1 + len(shown)
        first_column = [line.partition(" & ")[0] for line in latex.partition(r"\midrule")[2].splitlines()[1:]]
        assert ["Adam" in text for text in first_column[: len(shown)]] == ["Adam" in row[0] for row in shown]
        assert all(number in latex for row in shown for number in re.findall(r"\d\.\d+", " ".join(row)))
        (tmp_path / f"{index}.tex").write_text(latex)
    inputs = "".join(rf"\input{{{index}}}\par" for index in range(len(sheets)))
    source = rf"\documentclass{{article}}\usepackage{{booktabs,longtable}}\begin{{document}}{inputs}\end{{document}}"
    (tmp_path / "all.tex").write_text(source)
    subprocess.run(["pdflatex", "-halt-on-error", "all.tex"], cwd=tmp_path, check=True, stdin=subprocess.DEVNULL)
    assert "Overfull \\hbox" not in (tmp_path / "all.log").read_text(errors="replace")
    assert "longtable" in latex  # the 48 runs


@pytest.mark.release
def test_each_figure_of_a_lone_report_is_saved_on_white(dark_tab: Any) -> None:
    tab = dark_tab
    buttons = tab.locator("button", has_text="PNG").all()
    assert len(buttons) == tab.locator("button", has_text="SVG").count() > 5
    names = tab.locator("figure .export").evaluate_all("(all) => all.map((one) => one.value)")
    assert len(set(names)) == len(names)
    for button in buttons[:8]:
        with Image.open(save(tab, button)) as image:
            assert image.convert("RGBA").getpixel((0, 0)) == (255, 255, 255, 255)
            assert image.convert("L").getextrema()[0] < 130
            assert image.width > 2000
    assert (
        ElementTree.parse(save(tab, tab.locator("figure button", has_text="SVG").first)).getroot().tag.endswith("svg")
    )
    drawing = save(tab, tab.locator(f"{EXPLORER} button", has_text="SVG")).read_text()
    assert "fill: rgb(90, 102, 117)" in drawing  # the text of the light page
    assert tab.evaluate("isDark()")


@pytest.mark.release
def test_a_phone_shows_the_first_table_and_the_values_of_a_point_whole(browser: Any, file: Path) -> None:
    context = create_context(browser, viewport={"width": 390, "height": 700})
    tab = context.new_page()
    tab.goto(file.as_uri())
    assert tab.locator(".comparison .scroll").evaluate("(one) => one.scrollWidth <= one.clientWidth")
    heading = tab.locator(".comparison td").first.evaluate("(one) => getComputedStyle(one, '::before').content")
    assert heading == '"optimizer"'
    tab.locator(f"{EXPLORER} .band").uncheck()
    tab.locator(f"{EXPLORER} .split").select_option("none")
    chart = tab.locator(f"{EXPLORER} .chart")
    chart.scroll_into_view_if_needed()
    chart.locator(".scatterlayer .trace").first.wait_for()
    for point in range(1, 12, 2):
        chart.evaluate(f"(one) => Plotly.Fx.hover(one, [{{curveNumber: 0, pointNumber: {point}}}])")
        tab.wait_for_timeout(120)
        box, frame = chart.locator(".hovertext").bounding_box(), chart.bounding_box()
        assert frame["x"] <= box["x"] <= box["x"] + box["width"] <= frame["x"] + frame["width"]
    graph, play = (tab.locator(f"#player .{name}").bounding_box() for name in ("graph", "play"))
    assert play["y"] + play["height"] - graph["y"] < 600
    context.close()


@pytest.mark.slow
def test_the_toolbar_shows_while_it_has_the_focus(tab: Any) -> None:
    tab.mouse.move(0, 0)
    tab.locator(f"{EXPLORER} .modebar-btn").first.focus()
    parts = tab.locator(f"{EXPLORER} :is(.modebar, .modebar-group)").all()
    assert parts
    for part in parts:
        sync_api.expect(part).to_have_css("opacity", "1", timeout=PATIENCE_MS)


@pytest.mark.slow
def test_bytes_have_units_and_a_chosen_scale_stays(tab: Any) -> None:
    tab.locator(f"{EXPLORER} .axis").select_option("bytes_sent")
    tab.locator(f"{EXPLORER} .log-x").check()
    tab.locator(f"{EXPLORER} .scale[value=log]").click()
    tab.locator(f"{EXPLORER} .metric").select_option(index=1)
    assert axis(tab, "yaxis")["type"] == "log"
    tab.locator(f"{EXPLORER} .split").select_option("none")
    tab.wait_for_timeout(300)
    ticks = tab.locator(f"{EXPLORER} .xtick text").all()
    assert len(ticks) > 1
    assert all(tick.text_content().endswith("B") for tick in ticks)
    boxes = [tick.bounding_box() for tick in ticks]
    assert all(left["x"] + left["width"] < right["x"] for left, right in itertools.pairwise(boxes))
    assert "B · " in tab.evaluate("document.querySelector('#section-0 .chart').data.at(-1).hovertext.at(-1)")


@pytest.mark.slow(only=["True"])
@pytest.mark.usefixtures("blank_plots")
@pytest.mark.parametrize("is_edited", [False, True])
def test_the_command_of_the_page_repeats_the_experiment_elsewhere(
    is_edited: bool, browser: Any, tmp_path: Path
) -> None:
    author, reader = tmp_path / "private author", tmp_path / "reader"
    author.mkdir()
    reader.mkdir()
    file = author / "small.json"
    file.write_text(json.dumps(config(trainer={"steps": 2})))
    command = [sys.executable, "-m", "gossipsim", "run", file, "--workflow", author / "out", "--processes", "1"]
    warm.run([*command, "--no-plots"], check=True, cwd=author)
    if is_edited:
        file.write_text(json.dumps(config(trainer={"steps": 3}, seeds=[1, 2])))
    warm.run([*command, "--exp-id", "1", *([] if is_edited else ["--seeds", "1:3"])], check=True, cwd=author)
    page = report.build(author / "out")
    assert "private author" not in page.read_text()

    tab = create_context(browser).new_page()
    tab.goto(page.as_uri())
    tab.evaluate("document.querySelectorAll('details').forEach((one) => { one.open = true; })")
    assert "trainer.params.steps = 2" in tab.locator("#settings").inner_text()
    for name in tab.locator("#reproduce .needed code:first-child").all_text_contents():
        with tab.expect_download() as download:
            tab.locator("#reproduce button", has_text=f"Save {name}").click()
        download.value.save_as(reader / download.value.suggested_filename)
    commands = tab.locator("#reproduce pre").first.inner_text()
    tab.context.close()
    for line in commands.splitlines():
        words = shlex.split(line.removeprefix("python -m "))
        warm.run([sys.executable, "-m", *words], check=True, cwd=reader)
    (repeated,) = reader.rglob("resolved.json")
    first, second = ({run.summary["params_sha256"] for run in load(each.parent).runs} for each in (page, repeated))
    assert (first, len(first)) == (second, 3)
