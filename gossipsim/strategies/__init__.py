"""Decentralized algorithms, one idea per file, written with `grad`, `apply`, `mix`, `lmo` and `prox`.

The interface
    strategy              claims and rounds
    local_steps           the local steps of a round
    round_lengths         their numbers before a run
    exchanges             an averaging of several exchanges
    rates                 division by a learning rate that can be zero
    stability             rates and stable step sizes
    named                 published names of special cases

Gossip
    local_then_gossip     a step, then an exchange
    gossip_then_local     the other order
    local_and_gossip      both at the same point
    multi_gossip          several exchanges per round
    ceca                  exact averaging with one peer per round
    relay_sgd             relays through a tree
    teleportation         few active nodes
    push_sum              directed graphs

Momentum
    dmsgd                 of the local gradient
    qg_dsgdm              of the update after gossip
    decentlam             of a gradient with the consensus error

Exact methods
    gradient_tracking     tracks the mean gradient
    k_gt                  the same with local steps
    push_diging           the same on directed graphs
    extra                 corrects gossip by the last step
    pg_extra              the same with a regularizer
    exact_diffusion       corrects it before the exchange
    d2                    the same with faster mixing
    nids                  steps that do not depend on the graph
    opapc                 with acceleration
    lt_admm               local steps for a splitting method

Servers and all-reduce
    all_reduce            the centralized baseline
    local_only            the baseline without communication
    fedavg                local steps, then the mean
    fedprox               the same with a proximal term
    scaffold              the same with control variates
    scaffnew              random exchanges
    diloco                an outer optimizer
    streaming_diloco      the same in fragments
    outer                 outer optimizers

Compression
    choco                 compressed gossip
    motef                 compressed tracking
    error_feedback        the estimates that both keep
    power_sgd             a low-rank all-reduce
    uplink                messages to a server

Linear minimization oracles
    dstofw                for finite sums
    fedfw                 with a server
    open_loop             their step sizes
    atoms                 short messages for vertices

Delays, absences and attacks
    ad_psgd               asynchronous pairs
    fedbuff               an asynchronous server
    stale_gossip          delayed messages
    random_participation  nodes that skip rounds
    robust_gossip         robust statistics of the neighbors
    clipped_gossip        bounds the pull of each neighbor
"""

from typing import TYPE_CHECKING

from gossipsim.utils.lazy_exports import export_lazily

if TYPE_CHECKING:
    from gossipsim.strategies.ad_psgd import ADPSGD
    from gossipsim.strategies.all_reduce import AllReduce
    from gossipsim.strategies.ceca import CECA
    from gossipsim.strategies.choco import CHOCO
    from gossipsim.strategies.clipped_gossip import ClippedGossip
    from gossipsim.strategies.d2 import D2
    from gossipsim.strategies.decentlam import DecentLaM
    from gossipsim.strategies.diloco import DiLoCo
    from gossipsim.strategies.dmsgd import DmSGD
    from gossipsim.strategies.dstofw import DstoFW
    from gossipsim.strategies.exact_diffusion import ExactDiffusion
    from gossipsim.strategies.extra import EXTRA
    from gossipsim.strategies.fedavg import FedAvg
    from gossipsim.strategies.fedbuff import FedBuff
    from gossipsim.strategies.fedfw import FedFW
    from gossipsim.strategies.fedprox import FedProx
    from gossipsim.strategies.gossip_then_local import GossipThenLocal
    from gossipsim.strategies.gradient_tracking import DeFW, DeMuon, GradientTracking
    from gossipsim.strategies.k_gt import KGT
    from gossipsim.strategies.local_and_gossip import LocalAndGossip
    from gossipsim.strategies.local_only import LocalOnly
    from gossipsim.strategies.local_steps import GrowingSteps
    from gossipsim.strategies.local_then_gossip import LocalThenGossip
    from gossipsim.strategies.lt_admm import LTADMM
    from gossipsim.strategies.motef import MoTEF
    from gossipsim.strategies.multi_gossip import MultiGossip
    from gossipsim.strategies.named import (
        BEER,
        DGD,
        DPSGD,
        DSGD,
        GTSARAH,
        DIGing,
        GeometricMedian,
        Krum,
        LocalSGD,
        Median,
        MuLoCo,
        NoLoCo,
        TrimmedMean,
    )
    from gossipsim.strategies.nids import NIDS
    from gossipsim.strategies.opapc import OPAPC
    from gossipsim.strategies.pg_extra import PGEXTRA
    from gossipsim.strategies.power_sgd import PowerSGD
    from gossipsim.strategies.push_diging import PushDIGing
    from gossipsim.strategies.push_sum import PushSum
    from gossipsim.strategies.qg_dsgdm import QGDSGDm
    from gossipsim.strategies.random_participation import RandomParticipation
    from gossipsim.strategies.relay_sgd import RelaySGD
    from gossipsim.strategies.robust_gossip import RobustGossip
    from gossipsim.strategies.scaffnew import Scaffnew
    from gossipsim.strategies.scaffold import SCAFFOLD
    from gossipsim.strategies.stability import convergence_rate, stability_limit
    from gossipsim.strategies.stale_gossip import StaleGossip
    from gossipsim.strategies.strategy import Claims, Strategy
    from gossipsim.strategies.streaming_diloco import StreamingDiLoCo
    from gossipsim.strategies.teleportation import Teleportation

__all__ = [
    "ADPSGD",
    "BEER",
    "CECA",
    "CHOCO",
    "D2",
    "DGD",
    "DPSGD",
    "DSGD",
    "EXTRA",
    "GTSARAH",
    "KGT",
    "LTADMM",
    "NIDS",
    "OPAPC",
    "PGEXTRA",
    "SCAFFOLD",
    "AllReduce",
    "Claims",
    "ClippedGossip",
    "DIGing",
    "DeFW",
    "DeMuon",
    "DecentLaM",
    "DiLoCo",
    "DmSGD",
    "DstoFW",
    "ExactDiffusion",
    "FedAvg",
    "FedBuff",
    "FedFW",
    "FedProx",
    "GeometricMedian",
    "GossipThenLocal",
    "GradientTracking",
    "GrowingSteps",
    "Krum",
    "LocalAndGossip",
    "LocalOnly",
    "LocalSGD",
    "LocalThenGossip",
    "Median",
    "MoTEF",
    "MuLoCo",
    "MultiGossip",
    "NoLoCo",
    "PowerSGD",
    "PushDIGing",
    "PushSum",
    "QGDSGDm",
    "RandomParticipation",
    "RelaySGD",
    "RobustGossip",
    "Scaffnew",
    "StaleGossip",
    "Strategy",
    "StreamingDiLoCo",
    "Teleportation",
    "TrimmedMean",
    "convergence_rate",
    "stability_limit",
]

export_lazily(__name__)
