"""Mixes compressed messages Q, and sums Q - W Q over the rounds in float64, so that error feedback keeps the mean."""

from collections.abc import Sequence
from functools import partial

import torch

from gossipsim.mixing.disagreement import Disagreement
from gossipsim.mixing.kernel import combine_rows
from gossipsim.mixing.messages import Compressed
from gossipsim.mixing.mix import Mix
from gossipsim.mixing.plan import MixingPlan
from gossipsim.world.columns import split_columns
from gossipsim.world.world import IncomingRows


def mix_and_add_disagreements(
    mix: Mix, messages: Sequence[Compressed], totals: Sequence[torch.Tensor]
) -> list[torch.Tensor]:
    """Returns `mix.together(*messages)`, and adds Q - W Q of each message Q to its total (n, d) in float64.

    The receivers widen the messages, so the same bytes travel. The results may overwrite the messages, which saves
    the time to allocate them.
    """
    disagreement = mix.get_round_state().disagreement
    if mix.byzantine is not None or not disagreement.is_row_stochastic:  # as in `mix.disagreement`
        results = mix.together(*messages)
        for message, mixed, total in zip(messages, results, totals, strict=True):
            total.add_(message.rows).sub_(mixed)
        return results

    exchanges = [mix.begin(message) for message in messages]
    for exchange, total in zip(exchanges, totals, strict=True):
        assert exchange.unsent_in is None, "the kernel needs whole rows"
        exchange.kernel = partial(_combine_and_add, disagreement, total)
    return mix.together(*exchanges, out=[message.rows for message in messages])


def _combine_and_add(
    disagreement: Disagreement,
    total: torch.Tensor,
    plan: MixingPlan,
    X: torch.Tensor,
    arriving: IncomingRows | None,
    out: torch.Tensor,
) -> None:
    """Writes W X to `out`, and adds X - W X to `total`. Only one block of columns is widened at a time."""
    received = X[:0] if arriving is None else arriving.wait()

    def as_incoming(rows: torch.Tensor) -> IncomingRows | None:
        return IncomingRows.there(rows) if len(rows) else None

    for columns in split_columns(X, 2 * (len(X) + len(received))):  # a widened row takes the cache of two
        hosted = X[:, columns].to(torch.float64, copy=True)
        others = as_incoming(received[:, columns].double())
        if X.is_cuda:  # sums of differences take several kernels per neighbor, and float64 has digits to spare
            total[:, columns].add_(hosted)
            combine_rows(plan, hosted, others, hosted)
            total[:, columns].sub_(hosted)
        else:
            differences = torch.empty_like(hosted)
            disagreement.combine_rows(plan, hosted, others, differences)
            total[:, columns].add_(differences)
    combine_rows(plan, X, as_incoming(received), out)  # last, because `out` may be X
