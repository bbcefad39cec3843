"""The form in which a rank's state is saved: `{"step": 12, "rank_3": (entries, names of their tensors)}`.

`torch.distributed.checkpoint` loads only the keys that the state of a new job has, and that job has no momenta yet.
It also keeps only one rank's value for each key. But it does not look into tuples. So a state has the same keys at
every step, and the key of its entries has the rank.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor

from gossipsim.spec.config import ConfigError
from gossipsim.strategies.exact_diffusion import CORRECTION
from gossipsim.utils.torch_private import pytree

Entries = dict[str, Any]

STATE_FORMAT = 2
"""The entry "format". States of version 0.7.0 and earlier have none."""

REQUIRED_ENTRIES = ("rank", "nodes", "settings", "step", "members", "row", "buffers", "optimizer", "rounds")

_RANK_PREFIX = "rank_"


def pack_state(entries: Entries, job_rank: int) -> dict[str, Any]:
    """The saved form of a rank's entries."""
    return {"step": entries["step"], f"{_RANK_PREFIX}{job_rank}": (entries, _list_tensor_names(entries))}


def unpack_state(state: Mapping[str, Any], job_rank: int, *, is_sharded: bool) -> Entries:
    """The entries of a saved state. States of earlier releases are the entries themselves.

    Args:
        is_sharded: Whether the ranks of a node have different parts of its model.

    Raises:
        ConfigError: The state is incomplete, or belongs to another shard.
    """
    entries = dict(state)
    missing = []
    if keys := [key for key in state if key.startswith(_RANK_PREFIX)]:
        key = f"{_RANK_PREFIX}{job_rank}"
        if key not in keys:
            if is_sharded:
                raise ConfigError([f"state: it has the shard of {keys[0]}, but this is rank {job_rank}"])
            key = keys[0]  # the caller compares the nodes
        entries, names = state[key]
        missing = sorted(set(names) - set(_list_tensor_names(entries)))
        # A partial load leaves the entries of the new job. Only with max_age may the step be another rank's.
        if "steps" not in entries and state.get("step") != entries.get("step"):
            missing.append(f"{key} of step {state.get('step')}")
    missing += [name for name in REQUIRED_ENTRIES if name not in entries]
    if missing:
        raise ConfigError([f"state: it is incomplete, since it lacks {missing[0]}; load all that state_dict() returns"])
    return entries


def migrate_rows(saved: Mapping[str, Tensor], shared: list[Tensor], current: Collection[str]) -> dict[str, Tensor]:
    """A node's saved rows of state, in the form that its strategy has now.

    States of version 0.3.0 and earlier have the last half step of exact diffusion, D2 and EXTRA, but no correction.

    Args:
        shared: The parts of the node's saved parameters that the strategy sees.
        current: The names of the rows that the strategy's `init` has created.
    """
    rows = dict(saved)
    if CORRECTION in rows or CORRECTION not in current or "psi" not in rows:
        return rows
    rows[CORRECTION] = torch.cat(shared) - rows["psi"] + rows.get("half_disagreement", 0)
    if "psi" not in current:  # otherwise a subclass may read them
        del rows["psi"]
        rows.pop("half_disagreement", None)
    return rows


def _list_tensor_names(entries: Entries) -> list[str]:
    leaves, _ = pytree.tree_flatten_with_path(entries)
    return [pytree.keystr(path) for path, leaf in leaves if isinstance(leaf, Tensor)]
