"""Engines evaluate the gradients and take the optimizer steps of the nodes that a process hosts.

The interface
    base               what every engine does
    node               the model, the optimizer and the streams of a node
    layout             the place of parameters in a row
    outside_row        buffers and frozen parameters, which are in no row
    model_state        state in plain attributes, which is stored with the buffers
    queries            losses and derivatives for strategies
    function_calls     a strategy's own function of a model and a batch
    norm_clipping      clip_grad_norm, in the step or before a strategy's momentum
    decay              the weight decay of SGD as a term of the gradient
    optimizer_state    optimizer state for checkpoints

The plain PyTorch step
    loop               one node after the other, for every model and optimizer
    first_step         what the first step of the user's optimizer shows
    master_weights     refuses an optimizer whose own copy of the weights undoes exchanges
    emulation          products in types that the processor emulates
    accumulation       micro-batches
    reading            the batches of the nodes
    read_ahead         the workers of DataLoaders
    worker_start       how these workers start
    functions          one function per node
    private_loop       the gradients of DP-SGD
    clipping           shortcuts to their clipped sum
    ghost_clipping     the shortcut for linear layers
    privacy            its settings and its accountant
    rehearsal_engines  no gradients, for rehearsals

Shortcuts
    quick_loop         the loop with the next two, which keep its bits
    joint_steps        one step of the optimizer for all nodes
    tracing/           recorded operators instead of Python and autograd
    stacked/           many nodes in one forward and backward pass
    closed/            linear models in closed form
    fast/              neural networks in machine code

The choice of an engine
    features           the features of a run
    support            those that each engine supports
    refusals           why an engine does not take a run
    plans              the candidates
    edits              whether built-in optimizers still equal their faster copies
    task_edits         the same for losses, regularizers and metrics
    digests            the digests that both compare
    pytorch_checks     compares an engine with PyTorch
    tolerances         the differences that count as rounding
    selection          asks them in order
    supervisor         continues in the loop if something unsupported appears
    batch_shapes       finds the step at which augmented batches change their shape

Divergence
    finiteness         notes it, and where it has arisen
    blow_up            exceptions that count as divergence
"""
