"""Topologies, mixing matrices and their spectra, and models of links.

Every strategy imports this package, so the readers of files are imported only where a file is read.

A network
    network        a topology with its mixing matrices
    weights        mixing matrices
    matrix_labels  the names of their rows and columns
    fastest        the fastest ones for a graph
    spectrum       their eigenvalues
    mixing_speed   mixing time and effective number of neighbors
    survivors      the network without failed nodes

Static graphs
    topologies     the usual ones
    families       trees, bottlenecks and random graphs
    equitopo       circulant graphs with random hops
    generators     calls a graph's generator
    edge_limit     refuses a graph that cannot fit into the memory
    forms          graphs from matrices and lists
    graph_files/   graphs from files

Graphs that change
    pairwise       random pairs
    matcha         random matchings
    periodic       exact means after one period
    ceca           one peer per round
    schedule       phases of a run

Links and simulated time
    links          drops, absences and speeds
    server_site    where a server stands
    durations      models of times and bandwidths
    clock          when each node finishes
    arrivals       when results reach an asynchronous server
    pair_events    the events of asynchronous gossip
    speeds         speeds in words

Named sites
    site_labels    compares their labels
    renumbered     gives them other numbers

Byzantine nodes
    attacks        what they send
"""

from collections.abc import Callable
from typing import Any

from gossipsim.network.attacks import (
    ALittleIsEnough,
    Byzantine,
    Dissensus,
    InnerProductManipulation,
    LabelFlip,
    Neighborhood,
    Noise,
    SignFlip,
)
from gossipsim.network.ceca import CECA
from gossipsim.network.clock import Clock, Collective, Mask
from gossipsim.network.durations import Constant, Exponential, LogNormal, PerEdge, PerNode, Stragglers, Trace
from gossipsim.network.equitopo import DEquiStatic, ODEquiDyn, OUEquiDyn, UEquiStatic
from gossipsim.network.families import (
    barabasi_albert,
    barbell,
    binary_tree,
    caterpillar,
    directed_ring,
    edge_list,
    expander,
    geometric,
    lollipop,
    two_cliques,
)
from gossipsim.network.fastest import FDLA, FMMC
from gossipsim.network.forms import Periodic, adjacency
from gossipsim.network.links import Delivery, Links, among
from gossipsim.network.matcha import Matcha
from gossipsim.network.mixing_speed import exact_after
from gossipsim.network.network import Network, messages
from gossipsim.network.pairwise import PairwiseGossip, RandomMatching
from gossipsim.network.periodic import BaseGraph, HyperHypercube, SimpleBaseGraph
from gossipsim.network.schedule import Schedule
from gossipsim.network.spectrum import Matrix, Spectrum, contraction, spectrum
from gossipsim.network.topologies import (
    OnePeerExponential,
    complete,
    davis,
    erdos_renyi,
    exponential,
    federated_star,
    florentine,
    grid,
    hypercube,
    karate,
    les_miserables,
    path,
    random_regular,
    ring,
    small_world,
    star,
    torus,
)
from gossipsim.network.weights import (
    BestConstant,
    EdgeWeights,
    FromFile,
    Lazy,
    MaxDegree,
    Metropolis,
    MetropolisHastings,
    Own,
    Push,
    Sinkhorn,
    Uniform,
    Weights,
)
from gossipsim.spec.topologies import TOPOLOGIES, resolve

__all__ = [
    "CECA",
    "FDLA",
    "FMMC",
    "NAMES",
    "ALittleIsEnough",
    "BaseGraph",
    "BestConstant",
    "Byzantine",
    "Clock",
    "Collective",
    "Constant",
    "DEquiStatic",
    "Delivery",
    "Dissensus",
    "EdgeWeights",
    "Exponential",
    "FromFile",
    "HyperHypercube",
    "InnerProductManipulation",
    "LabelFlip",
    "Lazy",
    "Links",
    "LogNormal",
    "Mask",
    "Matcha",
    "Matrix",
    "MaxDegree",
    "Metropolis",
    "MetropolisHastings",
    "Neighborhood",
    "Network",
    "Noise",
    "ODEquiDyn",
    "OUEquiDyn",
    "OnePeerExponential",
    "Own",
    "PairwiseGossip",
    "PerEdge",
    "PerNode",
    "Periodic",
    "Push",
    "RandomMatching",
    "Schedule",
    "SignFlip",
    "SimpleBaseGraph",
    "Sinkhorn",
    "Spectrum",
    "Stragglers",
    "Trace",
    "UEquiStatic",
    "Uniform",
    "Weights",
    "adjacency",
    "among",
    "barabasi_albert",
    "barbell",
    "binary_tree",
    "caterpillar",
    "complete",
    "contraction",
    "davis",
    "directed_ring",
    "edge_list",
    "erdos_renyi",
    "exact_after",
    "expander",
    "exponential",
    "federated_star",
    "florentine",
    "geometric",
    "grid",
    "hypercube",
    "karate",
    "les_miserables",
    "lollipop",
    "messages",
    "path",
    "random_regular",
    "resolve",
    "ring",
    "small_world",
    "spectrum",
    "star",
    "torus",
    "two_cliques",
]

NAMES: dict[str, Callable[..., Any]] = {row.name: globals()[row.in_package] for row in TOPOLOGIES}
"""The topologies by their short names, as on the command line."""
