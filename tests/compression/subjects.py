"""Every built-in compressor, with its reference in numpy."""

from __future__ import annotations

from gossipsim.compression import QSGD, Compressor, Identity, LowRank, PerLayer, RandK, Sign, TopK
from tests.compression import references
from tests.compression.references import Reference

SUBJECTS: dict[str, tuple[Compressor, Reference]] = {
    "identity": (Identity(), references.identity),
    "top 11": (TopK(k=11), references.top_k(11)),
    "top 10 %": (TopK(0.1), references.top_k(10)),
    "random 11": (RandK(k=11), references.rand_k(11)),
    "random 60 %, unbiased": (RandK(0.6, unbiased=True), references.rand_k(58, unbiased=True)),
    "sign": (Sign(), references.sign),
    "QSGD(1)": (QSGD(1), references.qsgd(1)),
    "QSGD(7), blocks": (QSGD(7, 16), references.qsgd(7, 16)),
    "QSGD(3), scaled": (QSGD(3, unbiased=False), references.qsgd(3, unbiased=False)),
    "QSGD(200)": (QSGD(200), references.qsgd(200)),
    "rank 1": (LowRank(1), references.low_rank(1)),
    "rank 2, 3 iterations": (LowRank(2, iterations=3), references.low_rank(2, 3)),
    "top 11 per layer": (PerLayer(TopK(k=11)), references.per_layer(references.top_k(11), min_size=11)),
    "random 7 per layer": (PerLayer(RandK(k=7)), references.per_layer(references.rand_k(7), min_size=7)),
    "sign per layer": (PerLayer(Sign()), references.per_layer(references.sign)),
    "QSGD(7) per layer": (PerLayer(QSGD(7, 16)), references.per_layer(references.qsgd(7, 16))),
    "rank 1 per layer": (PerLayer(LowRank(1)), references.low_rank(1)),
}
