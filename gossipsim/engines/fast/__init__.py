"""The engine "fast": neural networks on CPUs, equal to PyTorch up to rounding.

Small feed-forward networks become machine code:

    tracing    reads the layers from a model's `forward`, if its code does nothing else
    layers     record their forward and backward passes on a `tape`, as calls of `kernels` and `pointwise`
    losses     turn the outputs into the loss and its derivatives
    network    replays these calls for each node
    engine     connects them to the nodes, and appends the calls of the optimizer

Other convolutional networks keep autograd, with the faster kernels of `convolutional`, `winograd` and `group_norm`.
"""

from gossipsim.engines.fast.convolutional import ConvolutionalEngine, try_faster_kernels
from gossipsim.engines.fast.engine import CompiledEngine, CompiledLoopEngine
from gossipsim.engines.fast.network import MAX_COMPILED_BATCH, CompiledModel, compile_model

__all__ = [
    "MAX_COMPILED_BATCH",
    "CompiledEngine",
    "CompiledLoopEngine",
    "CompiledModel",
    "ConvolutionalEngine",
    "compile_model",
    "try_faster_kernels",
]
