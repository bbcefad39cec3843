"""The laws: properties that every strategy, optimizer and topology must have, including custom ones.

    from gossipsim import testing

    def test_my_strategy_obeys_the_laws():
        testing.check("my_experiment.json")          # or one law at a time: testing.layout(config)

Each law takes an experiment (a path or a dict, like :func:`gossipsim.run`) and tests its first run. It raises
:class:`LawBroken` with the expected and the actual result.

verification/ has the checks of results behind `gossipsim check` and `gossipsim reproduce`.
"""

from gossipsim.testing.first_run import Config, LawBroken, fingerprint
from gossipsim.testing.laws import (
    LAWS,
    check,
    contraction,
    degenerate,
    feasibility,
    layout,
    light_cone,
    list_laws,
    mean_preservation,
    relabelling,
    streams,
    traffic,
)
from gossipsim.testing.own_loop_law import own_loop
from gossipsim.testing.resume_law import resume
from gossipsim.testing.rounds import states

__all__ = [
    "LAWS",
    "Config",
    "LawBroken",
    "check",
    "contraction",
    "degenerate",
    "feasibility",
    "fingerprint",
    "layout",
    "light_cone",
    "list_laws",
    "mean_preservation",
    "own_loop",
    "relabelling",
    "resume",
    "states",
    "streams",
    "traffic",
]
