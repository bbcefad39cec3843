"""Decentralized algorithms, one idea per file, written with `grad`, `apply`, `mix`, `lmo` and `prox`."""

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
    from gossipsim.strategies.round_lengths import rounds_within, steps_after_rounds, steps_per_round
    from gossipsim.strategies.scaffnew import Scaffnew
    from gossipsim.strategies.scaffold import SCAFFOLD
    from gossipsim.strategies.stability import convergence_rate, stability_limit
    from gossipsim.strategies.stale_gossip import StaleGossip
    from gossipsim.strategies.strategy import Claims, Strategy, claims_of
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
    "claims_of",
    "convergence_rate",
    "rounds_within",
    "stability_limit",
    "steps_after_rounds",
    "steps_per_round",
]

export_lazily(__name__)
