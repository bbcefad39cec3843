"""A warning of many runs appears once, with the cells that it concerns."""

import pytest

from gossipsim.results.run_warnings import merge_warnings

CELLS = [
    *({"optimizer": "FW", "set.radius": radius, "network.nodes": nodes} for radius in "123" for nodes in "48"),
    {"optimizer": "SGD", "network.nodes": "4"},
]


@pytest.mark.parametrize(
    ("concerned", "remark"),
    [
        (range(7), ""),
        (range(6), "only for optimizer=FW"),
        ([6], "only for optimizer=SGD"),
        ([0, 1, 2, 3], "only for radius=1 and radius=2"),
        ([3], "only for radius=2, nodes=8"),
        ([0, 1, 3, 4], "only for radius=1, nodes=4 and radius=1, nodes=8 and radius=2, nodes=8 and 1 more"),
    ],
)
def test_cells_are_named_by_what_tells_them_from_the_others(concerned, remark):
    runs = [(cell, ["slow"] if index in concerned else []) for index, cell in enumerate(CELLS)]
    assert merge_warnings(runs * 2) == [("slow", remark, 2 * len(concerned))]


def test_numbers_and_origins_do_not_repeat_a_warning():
    texts = ["a.json:3: grid.strategy.one: 0.5 is too large", "a.json:4: grid.strategy.two: 1e+03 is too large"]
    merged = merge_warnings([(CELLS[0], [text]) for text in texts])
    assert merged == [(texts[0], "with the numbers of the first such run", 2)]


def test_similar_warnings_of_one_run_stay_apart():
    texts = ["0.weight is frozen", "2.weight is frozen"]
    assert list(map(str, merge_warnings([(cell, texts) for cell in CELLS]))) == texts
