"""The network that a run has used. A strategy with a server or a global mean ignores the configured graph."""

from collections.abc import Mapping
from typing import Any

_DEFAULTS = {
    **dict.fromkeys(("DiLoCo", "MuLoCo", "StreamingDiLoCo", "LocalSGD"), "server"),
    **dict.fromkeys(("FedAvg", "FedBuff", "FedProx", "FedFW", "SCAFFOLD"), "server"),
    **dict.fromkeys(("AllReduce", "PowerSGD", "Teleportation"), "complete"),
    "LocalOnly": "none",
}
"""The claim `over` of the built-in strategies, unless it is "graph". Their classes need torch."""

NO_LINKS = "no links"

_NAMES = {"graph": None, "server": "server", "complete": "all nodes", "none": NO_LINKS}


def name_graph_replacement(strategy: Mapping[str, Any], claimed: str = "graph") -> str | None:
    """What a strategy uses instead of the graph: "server", "all nodes" or "no links". None if it uses the graph.

    Args:
        claimed: For a strategy of the user, its claim `over`, which summary.json has.

    >>> name_graph_replacement({"class": "gossipsim.strategies.FedAvg"})
    'server'
    >>> name_graph_replacement({"class": "gossipsim.strategies.AllReduce", "params": {"collective": "server"}})
    'server'
    """
    path = str(strategy.get("class", ""))
    if not path.startswith("gossipsim.strategies."):
        return _NAMES.get(claimed)
    params = strategy.get("params") or {}
    if params.get("collective") == "server":
        return _NAMES["server"]
    if params.get("collective") is not None:
        return _NAMES["complete"]
    return _NAMES.get(params.get("over") or _DEFAULTS.get(path.rpartition(".")[2], "graph"))
