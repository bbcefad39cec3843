"""States of earlier versions load. Those without rows for the correction of an exact method continue to rounding."""

from __future__ import annotations

import pytest
import torch

from gossipsim import ConfigError, Decentralized
from gossipsim.compression import RandK
from gossipsim.integrations.node import FrameworkNode, read_state, write_state
from gossipsim.integrations.own_loop.saved_state import migrate_rows
from gossipsim.strategies import CHOCO, D2, EXTRA, NIDS, ExactDiffusion
from gossipsim.strategies.exact_diffusion import CORRECTION
from tests.earlier_strategies import run_extra_round, use_earlier_strategies
from tests.integrations.own_loop.loops import batches, flatten, mlp, take_steps
from tests.integrations.own_loop.ranks import run_on_ranks


@pytest.mark.parametrize(
    ("saved", "current", "expected"),
    [
        ({"psi": 1}, [CORRECTION], {CORRECTION: 4}),
        ({"psi": 1, "half_disagreement": 2}, [CORRECTION], {CORRECTION: 6}),
        ({"psi": 1}, [CORRECTION, "psi"], {CORRECTION: 4, "psi": 1}),
        ({"psi": 1, CORRECTION: 7}, [CORRECTION, "psi"], {CORRECTION: 7, "psi": 1}),
        ({"psi": 1}, ["psi"], {"psi": 1}),
    ],
    ids=["diffusion", "EXTRA", "subclass", "current state", "other strategy"],
)
def test_migration_adds_only_a_missing_correction(saved, current, expected):
    rows = {name: torch.tensor([value]) for name, value in saved.items()}
    migrated = migrate_rows(rows, [torch.tensor([5])], current)
    assert {name: row.item() for name, row in migrated.items()} == expected


class TwoSteps(EXTRA):
    """A state after an odd number of steps lies within its round."""

    def round(self, nodes, mix):
        super().round(nodes, mix)
        super().round(nodes, mix)


class PaperForm(EXTRA):
    round = run_extra_round


def compare_continuations(strategy, personal, folder, rank):
    def start():
        model = mlp().double()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        node = FrameworkNode({"strategy": strategy(), "topology": "path", "personal": personal})
        node.start(model, [optimizer], ranks=3, scaler=None, owns_loop=False)
        return model, optimizer, node

    data = [(x.double(), y) for x, y in batches(rank)]
    file = str(folder / f"{rank}.pt")
    with use_earlier_strategies():
        whole, optimizer, node = start()
        take_steps(whole, optimizer, data[:3])
        write_state(node.state_dict(), file)
        take_steps(whole, optimizer, data[3:])
        node.finish(mean=False)
    resumed, optimizer, node = start()
    node.load_state_dict(read_state(file))
    take_steps(resumed, optimizer, data[3:])
    node.finish(mean=False)
    assert flatten(resumed) == pytest.approx(flatten(whole), abs=1e-13), strategy.__name__


@pytest.mark.slow
def test_earlier_states_continue_to_rounding(tmp_path):
    cases = {ExactDiffusion: None, D2: "0.bias", EXTRA: None, TwoSteps: "0.bias", PaperForm: None, NIDS: None}

    def script(rank):
        for strategy, personal in cases.items():
            compare_continuations(strategy, personal, tmp_path, rank)

    run_on_ranks(3, script)


def load_with_name(saved_name, has_format):
    """Saves a state, gives its strategy another name, and loads it."""

    def start():
        model = mlp()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        return Decentralized(model, optimizer, CHOCO(RandK(k=5, unbiased=False), gamma=0.5))

    with start() as gossip:
        state = gossip.state_dict()
    entries, _ = state["rank_0"]
    entries["settings"]["strategy"] = [saved_name]
    if not has_format:
        del entries["format"]
    with start() as gossip:
        gossip.load_state_dict(state)


def test_state_of_choco_with_the_earlier_default_continues_with_a_gamma():
    load_with_name("CHOCO(compressor=RandK(k=5))", has_format=True)


def test_earlier_state_may_lack_arguments_of_an_object_but_not_contradict_them():
    """Version 0.7.0 has saved the first name for this strategy."""
    load_with_name("CHOCO(compressor=RandK, gamma=0.5)", has_format=False)
    for name, has_format in [
        ("CHOCO(compressor=RandK, gamma=0.25)", False),
        ("CHOCO(compressor=RandK, gamma=0.5)", True),
        ("CHOCO(compressor=Sign)", True),
    ]:
        with pytest.raises(ConfigError, match="strategy: the state has CHOCO"):
            load_with_name(name, has_format)
