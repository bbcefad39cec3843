"""One run: its rounds, its training loop and its evaluations.

A run
    algorithm/          the strategy with its network, and its rounds; own loops use it, too
    supervised          the built-in trainer
    options             what a run reads from it
    budget              the length of a run as a cost
    components          its inputs
    active_run          builds what the loop needs
    loop                the training loop
    divergence          whether and where it has diverged
    outside_state       changes of its first steps that it cannot follow
    counters            refuses a counter that the nodes share
    plain_state         finds the state in a model's plain attributes
    value_flow          follows the values of tensors through operators

Callbacks
    callbacks           their interface
    run_callbacks       those of one run, in order
    early_stopping      patience, tolerances and the best model
    merging             the final average

Evaluations
    evaluation          the fields of a record
    evaluation_plan     its settings
    epochs              counts passes over the data
    reported_model      the model that is measured
    presence            the same while nodes are offline
    buffers             its averaged buffers
    train_objective     the training loss and the gaps
    held_out            validation and test metrics
    metrics             one model on one set
    outputs             joins the outputs of batches
    batch_metrics       the metrics, for those tasks

Further measurements
    consensus           the distances between the nodes
    drift               how much the nodes' local updates differ in direction
    model_metrics       sparsity, rank and pruning
    partial_metrics     those that changed before a resume
    batch_dependence    metrics that depend on the batch size
    adapter_error       the error of averaging low-rank factors
    radius_advice       warns about small feasible sets

Records
    record_schedule     when they are due
    record_writer       measures them
    round_ends          evaluations within a round
    recorder            writes their files
    background_records  measures while training continues
    monitoring_plan     which settings compute the averaged model, and their cost
    timing              timing.jsonl
    real_traffic        the bytes that processes really send
    result_writer       parameters.npz and summary.json
    set_summary         describes the feasible sets for summary.json
    node_arrays         the arrays with an entry per node

Checkpoints
    checkpointing       when to save and to stop
    polls               how all ranks learn of a signal, or of the time
    checkpoints         their files
    part_states         the states of the user's objects, and what they lack
"""

from typing import TYPE_CHECKING

from gossipsim.utils.lazy_exports import export_lazily

if TYPE_CHECKING:
    from gossipsim.trainers.callbacks import Callback, Training
    from gossipsim.trainers.supervised import SupervisedTrainer

__all__ = ["Callback", "SupervisedTrainer", "Training"]

export_lazily(__name__, ["callbacks", "supervised"])
