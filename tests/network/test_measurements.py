"""Tables of links in the forms that people have, their units, and the site of a server."""

import io

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch

from gossipsim.network import Lazy, Links, Network, PerEdge, PerNode, Trace, edge_list, ring
from gossipsim.network.graph_files.measurements import read_file
from gossipsim.network.spectrum import as_matrix

PINGS = [[0, 30, 12.5], [30, 0, 40], [12.5, 40, 0]]  # Bern, Oslo, Rome
FORMS = {
    "empty diagonal": "site,Oslo,Bern,Rome\nOslo,,30,40\nBern,30,,12.5\nRome,40,12.5,\n",
    "sorted rows": ",Oslo,Bern,Rome\nBern,30,0,12.5\nOslo,0,30,40\nRome,40,12.5,0\n",
    "dashes": "site,Oslo,Bern,Rome\nOslo,-,30,40\nBern,30,-,12.5\nRome,40,12.5,-\n",
    "triangle": "site,Bern,Rome\nOslo,30,40\nBern,,12.5\n",
    "full triangle": "site,Rome,Bern\nOslo,40,30\nBern,12.5,0\n",
    "abbreviations": "site,Oslo,BRN,ROM\nOslo,0,30,40\nBern,30,0,12.5\nRome,40,12.5,0\n",
    "headings only": "Oslo,Bern,Rome\n0,30,40\n30,0,12.5\n40,12.5,0\n",
    "pairs": "value,receiver,sender,probes\n30,Oslo,Bern,5\n40,Oslo,Rome,5\n12.5,Rome,Bern,4\n",
    "other headings": "here,there,rtt\nOslo,Bern,30\nOslo,Rome,40\nRome,Bern,12.5\n",
}


@pytest.fixture
def read(tmp_path):
    def read_text(text):
        (tmp_path / "pings.csv").write_text(text)
        return PerEdge(path=str(tmp_path / "pings.csv"))

    return read_text


def sort_sites(table):
    assert sorted(table.site_names) == ["Bern", "Oslo", "Rome"]
    return table.select(np.argsort(table.site_names).tolist()).matrix.tolist()


@pytest.mark.parametrize("form", FORMS)
def test_forms_of_a_table_have_the_same_values(form, read):
    assert sort_sites(read(FORMS[form])) == PINGS
    assert sort_sites(PerEdge(pd.read_csv(io.StringIO(FORMS[form])))) == PINGS


def test_results_of_pandas_have_the_same_values():
    pairs = pd.read_csv(io.StringIO(FORMS["other headings"]))
    assert sort_sites(PerEdge(pairs.pivot_table(index="here", columns="there"))) == PINGS
    assert sort_sites(PerEdge(pairs.groupby(["here", "there"])["rtt"].median())) == PINGS


@pytest.mark.parametrize("labels", [["a", "b"], [0, 1]])
def test_stacked_frame_keeps_its_directions(labels):
    axis = pd.Index(labels, name="site")
    assert PerEdge(pd.DataFrame([[0, 1], [2, 0]], axis, axis).stack()).matrix.tolist() == [[0, 1], [2, 0]]


@pytest.mark.parametrize("sender", ["source", "Origin"])
def test_destination_is_the_receiver(sender, read):
    assert read(f"destination,{sender},ms\nb,a,1\na,b,2\n").matrix.tolist() == [[0, 1], [2, 0]]


def test_sites_may_be_called_source_and_destination(read, tmp_path):
    sites = ["source", "relay", "destination"]
    frame = pd.DataFrame(PINGS, sites, sites)
    assert PerEdge(frame).matrix.tolist() == read(frame.to_csv()).matrix.tolist() == PINGS
    assert nx.is_isomorphic(edge_list(path=str(tmp_path / "pings.csv")), nx.complete_graph(3))


def test_directions_and_names_stay_as_written(read):
    table = read("sender,receiver,value\nNA,EU,1\nEU,NA,2\nEU,SA,3\n")
    assert table.site_names == ("EU", "NA", "SA")
    np.testing.assert_array_equal(table.matrix, [[0, 2, 3], [1, 0, np.nan], [np.nan, np.nan, 0]])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("from,to,ms\na,b,1\na,b,2\n", ":3: a second value from a to b"),
        ("from,to,min,max\na,b,1,2\nb,a,1,2\n", "name the columns sender, receiver and value"),
        ("from,to,ms\na,b,1\nb,a,2 ms\n", ":3: '2 ms' is not a number"),
        ("from,to,ms\na,b,1\n,a,2\n", ":3: the name of a site is missing"),
        ("  a b c\na   1 2\nb 1   3\nc 2 3\n", "one cell short"),
        ("site,a,b,c\na,,1,2\nb,1,3\nc,2,3,\n", ":3: a row of 3 cells where others have 4"),
        (",a,b\na,0,1\nb,1,0\nb,2,0\n", "b names several rows"),
    ],
)
def test_unclear_table_is_refused(text, message, read):
    with pytest.raises(ValueError, match=message):
        read(text)


@pytest.mark.parametrize(("unit", "expected"), [("s", 8), ("ms", 0.008), ("Mbit/s", 1e6), ("Gbit/s", 1e9)])
def test_units_become_seconds_and_bytes(unit, expected):
    assert PerEdge([[None, 8], [8, None]], unit=unit).matrix.tolist() == [[0, expected], [expected, 0]]


@pytest.mark.parametrize(
    ("parameter", "options", "message"),
    [
        ("latency", {"unit": "Mbit/s"}, "latency cannot be in Mbit/s"),
        ("latency", {"unit": "us"}, "unit: expected"),
        ("bandwidth", {"round_trip": True}, "only to latency"),
        ("uplink", {}, "uplink takes one value per node"),
    ],
)
def test_table_of_another_quantity_is_refused(parameter, options, message):
    with pytest.raises(ValueError, match=message):
        Links(**{parameter: PerEdge(PINGS, **options)})


@pytest.mark.parametrize("values", [np.int8([1, 2]), np.float32([1, 2]), torch.tensor([1, 2], dtype=torch.bfloat16)])
def test_per_node_takes_any_numeric_type(values):
    assert PerNode(values).list_values().tolist() == [1.0, 2.0]


def test_misleading_speeds_get_a_warning():
    def warn(compute=0, **speeds):
        return list(Links(compute=compute, **speeds).cautions({}, frozenset(), "graph"))

    latency, uplink = warn(latency=20, uplink=100)
    assert "for 20 ms, write 0.02" in latency
    assert "for 100 Mbit/s, write 1.25e+07" in uplink
    assert 'unit "ms"' in warn(latency=PerEdge(PINGS))[0]
    assert "only the diagonal" in warn(uplink=PerEdge(np.full((3, 3), 1e6)))[0]
    assert warn(latency=PerEdge(PINGS, unit="s"), uplink=1e5) == []
    assert warn(compute=1, latency=5) == []
    assert len(warn(compute=1, latency=20, uplink=100)) == 2


def test_sites_with_ids_keep_the_order_of_the_rows():
    assert PerEdge(pd.DataFrame(PINGS, [7, 2, 9], [7, 2, 9])).matrix.tolist() == PINGS


def test_diagonal_warns_only_if_it_is_a_shortcut():
    (text,) = Links(latency=PerEdge(PINGS + np.eye(3))).warn_about_server()
    assert "diagonal of latency" in text
    assert not list(Links(latency=PerEdge(PINGS + np.eye(3)), server=1).warn_about_server())
    assert not list(Links(latency=PerEdge(PINGS + np.diag(PINGS[0]))).warn_about_server())


def test_server_stands_at_the_site_with_the_widest_links():
    clock = Links(bandwidth=PerEdge(PINGS)).clock(3, 0)
    clock.through_server(np.ones(3, dtype=bool), 120)
    assert clock.seconds.tolist() == [4 + 4, 4, 4 + 3]


def test_dropped_message_occupies_its_sender_but_not_its_receiver():
    sent = as_matrix([[1, 0, 0], [1, 1, 0], [1, 0, 1]])
    arrived = as_matrix([[1, 0, 0], [1, 1, 0], [0, 0, 1]])
    clock = Links(latency=1.0, uplink=10).clock(3, 0)
    clock.exchange_with_drops(arrived, sent, 30, None)
    assert clock.seconds.tolist() == [6, 7, 0]


def test_mixing_matrix_in_float32_has_unit_sums():
    exact = Network(5, ring(5)).matrix(0).toarray()
    rounded = torch.tensor(exact).float()
    for W in (rounded, rounded.double(), rounded.tolist()):
        np.testing.assert_allclose(Network(5, ring(5), lambda _, W=W: W).matrix(0).toarray(), exact, atol=1e-14, rtol=0)
    assert Network(5, ring(5), Lazy(lambda _: rounded)).certificate()["doubly_stochastic"]
    assert not Network(5, ring(5), lambda _: 1.0001 * rounded).certificate()["doubly_stochastic"]


@pytest.mark.parametrize(
    "text",
    [
        "from,to,ms,remark\nOslo,Bern,30,\nOslo,Lima,1220.5,by satellite\nBern,Lima,1000,\n",
        "from,to,remark,ms\nOslo,Bern,ok,30\nOslo,Lima,by satellite,1220.5\nBern,Lima,ok,1000\n",
        "site,peer,ms,remark\nOslo,Bern,30,ok\nOslo,Lima,1220.5,2nd try\nBern,Lima,1000,ok\n",
        "site,Bern,Lima,Oslo,remark\nBern,,1000,,\nLima,,,,by satellite\nOslo,30,1220.5,,\n",
        "from;to;ms\nOslo;Bern;30\nOslo;Lima;1 220,5\nBern;Lima;1\u202f000\n",
        'site,Bern,Lima,Oslo\nBern,,1\u00a0000,\nLima,,,\nOslo,30,"1 220,5",\n',
    ],
)
def test_remarks_and_blanks_between_thousands_are_read(text, tmp_path):
    (tmp_path / "pings.csv").write_text(text, encoding="utf-8")
    table = read_file(str(tmp_path / "pings.csv"))
    assert table.names == ["Bern", "Lima", "Oslo"]
    np.testing.assert_array_equal(table.matrix, [[np.nan, 1000, np.nan], [np.nan] * 3, [30, 1220.5, np.nan]])


def test_values_with_units_are_not_remarks(tmp_path):
    (tmp_path / "pings.csv").write_text("from,to,loss,time\nOslo,Bern,0,30 ms\nOslo,Lima,1,90 ms\n")
    with pytest.raises(ValueError, match="name the columns sender, receiver and value"):
        read_file(str(tmp_path / "pings.csv"))


def test_trace_ignores_a_column_of_remarks(tmp_path):
    path = tmp_path / "trace.csv"
    path.write_text("Oslo,Bern,remark\n0.5,2,\n0.25,3,2nd try\n1,4,after a restart\n")
    trace = Trace(str(path))
    assert (trace.site_names, trace.matrix.tolist()) == (("Oslo", "Bern"), [[0.5, 2], [0.25, 3], [1, 4]])
    path.write_text("Oslo,Bern,Rome\n0.5,2,1\n0.25,3,timeout\n1,4,2\n")
    with pytest.raises(ValueError, match="cell 3 is 'timeout'"):
        Trace(str(path))
