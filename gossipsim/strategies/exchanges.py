"""An averaging of K exchanges: X <- W^K X. All of them use the W of their round, and count in bytes and time."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import torch

from gossipsim.mixing import Mix
from gossipsim.strategies.strategy import Characteristic, Claims


def mix_repeatedly(mix: Mix, X: torch.Tensor, exchanges: int) -> None:
    """X <- W^exchanges X in place, for rows (n, width)."""
    for _ in range(exchanges):
        mix.update(X)


def scale_claims(claims: Claims, exchanges: int) -> Claims:
    """The claims of a method if each of its averagings takes several exchanges."""
    characteristic = claims.characteristic
    if characteristic is not None:
        characteristic = partial(_characteristic, of_one_exchange=characteristic, exchanges=exchanges)
    # Each exchange needs the result of the previous one, so nodes must wait for their messages.
    return replace(claims, sends=claims.sends * exchanges, characteristic=characteristic, tolerates_delays=False)


def _characteristic(w: float, a: float, of_one_exchange: Characteristic, exchanges: int) -> Sequence[float]:
    """W^K has the eigenvectors of W, with the eigenvalues w^K."""
    return of_one_exchange(w**exchanges, a)
