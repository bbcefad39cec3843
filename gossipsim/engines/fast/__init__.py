"""The engine "fast": neural networks on CPUs, equal to PyTorch up to rounding.

Small feed-forward networks become machine code:

    tracing    reads the layers from a model's `forward`, if its code does nothing else
    layers     record their forward and backward passes on a `tape`, as calls of `kernels`
    network    replays these calls for each node
    losses     computes the loss of a batch, and its derivatives
    objectives the losses of many shards, for evaluations
    engine     connects them to the nodes, and appends the calls of the optimizer

Other convolutional networks keep autograd, with the faster kernels of `convolutional`, `winograd` and `group_norm`.
`auto` selects these kernels for samples of at least 28 x 28 numbers.

What is compiled:

- Layers: `Linear`, `Conv2d` without groups, max and average pooling, `mean` within a sample, `LayerNorm`, `GroupNorm`,
  dropout, reshapes, softmax, a final log-softmax.
- Activations: ReLU, leaky ReLU, ReLU6, ELU, SELU, GELU, SiLU, Mish, softplus, sigmoid, tanh, hardtanh, `clamp`.
- Arithmetic: `+`, `-` and `*` with a number or a result of the same shape; division by a number; also in place.
- Losses: cross-entropy, `nll_loss` after a log-softmax, MSE, L1, BCE after a sigmoid or softmax, BCE with logits.
- Size: at most 30 million multiplications per sample; with `auto`, at most 270 million and 256 samples per batch.
- Precision: float32 or float64. With bf16, `auto` does not compile, and a requested `fast` computes in float32.
- Not compiled: BatchNorm, `cat`, `@`, broadcasting, tied weights; a `forward` that prints, counts, checks values, or
  calls `breakpoint()`, global functions or other libraries.

A loss is compiled if it is PyTorch's own, without weights, label smoothing, ignored labels or broadcasting. With any
other loss, `auto` compiles the layers only if a batch takes at least 131,072 multiplications.

The step of `StochasticFrankWolfe` is compiled for the sets `L1`, `Linf`, `KSparsePolytope` and `Unconstrained`, and for
`L2` in float32. It needs AVX2 or AVX-512, the estimator `"momentum"`, and `lr` or an `OpenLoop` step size. Either all
parameter groups or none must have momentum, and no tensor more than 2²⁴ entries. With `clip_grad_norm`, or if nodes
miss steps, the step runs in PyTorch. It also does after an edit of its Python code (:mod:`~gossipsim.engines.edits`).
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
