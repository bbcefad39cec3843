"""`gossipsim topology`: mixing speed, weights and plots."""

import hashlib
import json

import networkx as nx
import numpy as np
import pytest
from typer.testing import CliRunner

from gossipsim import network
from gossipsim.cli import app
from gossipsim.network import MetropolisHastings
from gossipsim.network.mixing_speed import effective_neighbours, mixing_time
from gossipsim.results.report.figures.topology import format_caption
from gossipsim.results.report.graphs import lay_out_graph

PNG, PDF = b"\x89PNG\r\n\x1a\n", b"%PDF-"


def call(*arguments):
    return CliRunner().invoke(app, ["topology", *map(str, arguments)])


def certificate(*arguments):
    outcome = call(*arguments, "--json")
    assert outcome.exit_code == 0, outcome.output
    return json.loads(outcome.stdout)


def test_speed_of_a_static_graph():
    found = certificate("ring", "-n", 12)
    W = MetropolisHastings()(network.ring(12))
    assert found["accuracy"] == 1e-3
    assert found["mixing_time"] == mixing_time([W], 1e-3)
    slem = 1 / 3 + 2 / 3 * np.cos(2 * np.pi / 12)
    assert slem ** found["mixing_time"] <= 1e-3 < slem ** (found["mixing_time"] - 1)
    assert found["decay"] == 0.99
    assert found["effective_neighbours"] == effective_neighbours(W, 0.99)
    assert found["exact_after"] is None


def test_speed_of_the_complete_graph():
    found = certificate("complete", "-n", 12)
    assert found["exact_after"] == found["mixing_time"] == 1
    assert found["effective_neighbours"] == pytest.approx(12, abs=1e-9)


@pytest.mark.parametrize(
    ("name", "n", "rounds"), [("base", 12, 5), ("simple_base", 12, 7), ("one_peer_exponential", 8, 3)]
)
def test_finite_time_consensus_is_found(name, n, rounds):
    found = certificate(name, "-n", n)
    assert found["exact_after"] == found["mixing_time"] == found["period"] == rounds
    assert found["slem"] == 0
    assert "effective_neighbours" not in found


def test_a_random_topology_has_an_expectation_and_no_mixing_time():
    found = certificate("random_matching", "-n", 10)
    assert found["expected_slem"] ** 2 == pytest.approx(8 / 18)
    assert "mixing_time" not in found
    assert found["period"] is None


def test_speed_is_omitted_if_the_mean_is_not_preserved():
    assert "mixing_time" not in certificate("star", "--weights", "gossipsim.network.Uniform")


def test_weights_default_to_those_of_the_topology():
    assert certificate("base", "-n", 12)["weights"] == "gossipsim.network.Own"
    assert certificate("ring")["weights"] == "gossipsim.network.MetropolisHastings"
    told = certificate("base", "-n", 12, "--weights", "gossipsim.network.MetropolisHastings")
    assert told["weights"] == "gossipsim.network.MetropolisHastings"
    assert told["exact_after"] is None


def test_large_graphs_are_certified_without_dense_algebra():
    found = certificate("ring", "-n", 2000)
    assert found["connected"]
    assert "effective_neighbours" not in found


def width_and_height(png):
    content = png.read_bytes()
    assert content.startswith(PNG)
    return int.from_bytes(content[16:20], "big"), int.from_bytes(content[20:24], "big")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "wide"),
    [(["ring", "-n", 1], False), (["small_world", "-n", 1001], False), (["one_peer_exponential", "-n", 1001], True)],
)
def test_plot_writes_an_image(arguments, wide, tmp_path):
    file = tmp_path / "f.png"
    outcome = call(*arguments, "--plot", file)
    assert outcome.exit_code == 0, outcome.output
    assert outcome.stdout.splitlines()[-1].split() == ["plot", str(file)]
    width, height = width_and_height(file)
    assert 300 < width < 3000
    assert 200 < height < 2000
    assert wide is None or (width > 1.2 * height) == wide


@pytest.mark.slow
@pytest.mark.parametrize("is_counted", [True, False])
def test_oversized_graph_reports_memory_error(monkeypatch, is_counted):
    if not is_counted:  # as with the user's own generator
        monkeypatch.setattr("gossipsim.network.edge_limit.estimate_edges", lambda *_: 0)
    monkeypatch.setattr("gossipsim.world.memory_budget.MAX_MEMORY_PERCENT", 1)
    outcome = call("complete", "-n", 7000)
    assert outcome.exit_code == 2
    assert "MemoryError: needs more memory than is free" in outcome.output


def test_oversized_matrix_reports_memory_error(monkeypatch):
    def too_large(*args, **kwargs):
        raise MemoryError

    monkeypatch.setattr("gossipsim.network.Network", too_large)
    outcome = call("complete")
    assert outcome.exit_code == 2
    assert "MemoryError: needs more memory than is free" in outcome.output


@pytest.mark.slow
def test_one_panel_for_each_round_up_to_eight(tmp_path):
    """Equal panels: one row of 3 or 4, two rows of 3, and at most two rows of 4."""
    sizes = {}
    for n in (8, 16, 12, 17):
        call("base", "-n", n, "--plot", tmp_path / "f.png")
        sizes[n] = width_and_height(tmp_path / "f.png")
    assert network.BaseGraph(17).period > 8
    assert sizes[8][0] * 4 == pytest.approx(sizes[16][0] * 3, rel=0.02)
    assert sizes[8][1] == sizes[16][1] < sizes[12][1] == sizes[17][1]
    assert sizes[17][0] == sizes[16][0]
    assert sizes[12][0] == sizes[8][0]


@pytest.mark.slow
@pytest.mark.parametrize("ending", [".png", ".pdf", ".svg", ".PNG"])
def test_plot_formats_are_reproducible(ending, tmp_path):
    digests = set()
    for number in range(2):
        file = tmp_path / f"{number}{ending}"
        assert call("binary_tree", "-n", 7, "--plot", file).exit_code == 0
        content = file.read_bytes()
        assert content.startswith({".pdf": PDF, ".svg": b"<?xml"}.get(ending, PNG))
        digests.add(hashlib.sha256(content).hexdigest())
    assert len(digests) == 1


@pytest.mark.parametrize(
    ("file", "says"),
    [
        ("picture", "--plot: the file must end in .png, .pdf, .svg, got picture, which has no ending"),
        ("picture.bmp", "got '.bmp' of picture.bmp"),
        ("no/such/folder/f.png", "--plot: cannot write no/such/folder/f.png: No such file or directory"),
    ],
)
def test_plot_rejects_invalid_arguments(file, says, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    outcome = call("ring", "--plot", file)
    assert (outcome.exit_code, outcome.stdout) == (2, "")
    (line,) = outcome.stderr.splitlines()
    assert says in line


@pytest.mark.slow
def test_json_output_stays_valid_with_a_plot(tmp_path):
    assert certificate("star", "--plot", tmp_path / "f.png")["nodes"] == 16
    assert (tmp_path / "f.png").is_file()


def distances(at):
    return np.hypot(*(at[:, None] - at[None]).transpose(2, 0, 1))


@pytest.mark.slow
@pytest.mark.parametrize("n", [1, 2, 3, 16, 40])
@pytest.mark.parametrize("make", [network.ring, network.directed_ring, network.exponential, network.complete])
def test_vertex_transitive_graphs_are_drawn_on_a_circle(make, n):
    at = lay_out_graph(make(n))
    assert at.shape == (n, 2)
    np.testing.assert_allclose(np.hypot(*at.T), 1 if n > 1 else 0)
    if n > 2:
        assert np.argmax(at[:, 1]) == 0
        step = distances(at)[np.arange(n), (np.arange(n) + 1) % n]
        np.testing.assert_allclose(step, 2 * np.sin(np.pi / n))


def test_star_has_its_hub_in_the_middle():
    at = lay_out_graph(network.star(9))
    np.testing.assert_allclose(at[0], 0)
    np.testing.assert_allclose(np.hypot(*at[1:].T), 1)


@pytest.mark.parametrize(("make", "n", "rows"), [(network.grid, 12, 3), (network.torus, 16, 4), (network.torus, 12, 3)])
def test_grids_are_drawn_as_grids(make, n, rows):
    at = lay_out_graph(make(n))
    assert len(set(at[:, 1])) == rows
    assert {tuple(place) for place in at} == {(x, -y) for x in range(n // rows) for y in range(rows)}
    lengths = [abs(at[u] - at[v]).sum() for u, v in make(n).edges]
    assert lengths.count(1) == 2 * n - rows - n // rows


def test_trees_are_rooted_at_their_center():
    tree = network.binary_tree(15)
    at = lay_out_graph(tree)
    assert np.argmax(at[:, 1]) == 0
    for node in range(7):
        assert at[node, 0] == pytest.approx((at[2 * node + 1, 0] + at[2 * node + 2, 0]) / 2)
        assert at[2 * node + 1, 1] == at[2 * node + 2, 1] < at[node, 1]


@pytest.mark.parametrize("n", [3, 10, 20, 21, 60])
def test_path_is_drawn_as_a_line_that_wraps_if_long(n):
    at = lay_out_graph(network.path(n))
    np.testing.assert_allclose(np.abs(np.diff(at, axis=0)).sum(axis=1), 1)
    assert (len(set(at[:, 1])) == 1) == (n <= 20)


def test_hypercube_has_parallel_edges():
    for n in (8, 16, 128):
        at = lay_out_graph(network.hypercube(n))
        directions = {tuple(np.round(at[v] - at[u], 9)) for u, v in network.hypercube(n).edges}
        assert len(directions) == n.bit_length() - 1


@pytest.mark.parametrize(
    "name",
    [
        "path",
        "star",
        "grid",
        "binary_tree",
        "caterpillar",
        "barbell",
        "lollipop",
        "two_cliques",
        "hypercube",
        "geometric",
    ],
)
@pytest.mark.parametrize("n", [4, 8, 16, 32])
def test_no_two_nodes_share_a_position(name, n):
    apart = distances(lay_out_graph(network.resolve(name)(n))) + 9 * np.eye(n)
    assert apart.min() > 1e-3


def test_disconnected_graphs_are_drawn(tmp_path):
    assert lay_out_graph(nx.empty_graph(5)).shape == (5, 2)
    assert lay_out_graph(nx.Graph([(0, 1), (2, 3), (3, 4)])).shape == (5, 2)


def test_caption_summarizes_the_certificate():
    ring = {"name": "ring", "nodes": 4, "edges": 4, "directed": False, "time_varying": False, "slem": 1 / 3}
    assert format_caption(ring, rounds_shown=1) == "ring · n = 4 · 4 edges\nslem 0.3333 · spectral gap 0.6667"
    arc = {"name": "x", "nodes": 2, "edges": 1, "directed": True, "time_varying": False, "slem": 4e-16}
    assert format_caption(arc, rounds_shown=1) == "x · n = 2 · 1 arc\nslem 0 · spectral gap 1"
    base = ring | {"time_varying": True, "period": 9, "exact_after": 9}
    assert (
        format_caption(base, rounds_shown=8).splitlines()[2]
        == "period of 9 rounds · exact mean after 9 · the first 8 shown"
    )
    pairs = ring | {"time_varying": True, "period": None, "exact_after": None, "expected_slem": 0.5}
    assert format_caption(pairs, rounds_shown=4).splitlines()[1:] == [
        "expected slem 0.5 · spectral gap 0.5",
        "never repeats · the first 4 shown",
    ]
