"""Compressors for the parameters that nodes send."""

from gossipsim.compression.compressor import Compressor, Identity, Shapes, compress
from gossipsim.compression.low_rank import LowRank
from gossipsim.compression.per_layer import PerLayer
from gossipsim.compression.quantization import QSGD, Sign
from gossipsim.compression.sparsification import RandK, TopK

__all__ = [
    "QSGD",
    "Compressor",
    "Identity",
    "LowRank",
    "PerLayer",
    "RandK",
    "Shapes",
    "Sign",
    "TopK",
    "compress",
]
