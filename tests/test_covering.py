"""The cases that stand for a product of parameters have all its values, or all its pairs."""

import itertools

from tests.covering import cover_pairs, cover_values


def list_pairs(cases):
    return {pair for case in cases for pair in itertools.combinations(case, 2)}


def test_cover_values_repeats_the_shorter_lists():
    assert cover_values("abc", [1, 2]) == [("a", 1), ("b", 2), ("c", 1)]


def test_cover_pairs_has_every_pair_in_few_cases():
    parameters = ["abcd", range(3), "xyz", ["no", "yes"]]
    cases = cover_pairs(*parameters)
    assert list_pairs(cases) == list_pairs(itertools.product(*parameters))
    assert len(cases) <= 16  # of 72; the first two parameters alone need 12


def test_cover_pairs_has_only_possible_cases():
    def is_possible(letter, digit, _):
        return (letter, digit) != ("a", 0)

    parameters = ["ab", range(3), "xy"]
    possible = [case for case in itertools.product(*parameters) if is_possible(*case)]
    cases = cover_pairs(*parameters, where=is_possible)
    assert set(cases) < set(possible)
    assert list_pairs(cases) == list_pairs(possible)
