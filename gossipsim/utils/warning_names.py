"""The names of all warnings, with their meanings and remedies.

The names are public, since `ignore_warnings` takes them: never rename one.
"""

from __future__ import annotations

from typing import NamedTuple

GENERAL = "general"
"""The name of a warning that was given none."""


class Explanation(NamedTuple):
    """What a warning means, and what to do about it, in Markdown."""

    meaning: str
    remedy: str


WARNINGS = {
    # Settings
    "unused-setting": Explanation(
        "A setting has no effect, or another one replaces it.", "Remove it, or add what it needs."
    ),
    "unused-network-setting": Explanation(
        "The strategy does not use a setting of the network.", "Remove it, or choose a strategy that uses it."
    ),
    "unused-optimizer-setting": Explanation(
        "A setting of the optimizer has no effect.", "Remove it, or choose an optimizer and a strategy that use it."
    ),
    "unused-parallelism": Explanation(
        "Processes, jobs, threads or workers cannot be used as requested.",
        "Remove the setting, or the cause that the message names.",
    ),
    "batch-settings": Explanation(
        "The batches differ from those of a plain PyTorch script.",
        "Check `batch_size`, `accumulate` and your DataLoader.",
    ),
    "budget-mismatch": Explanation(
        "A run does not get the steps that its budget should buy.",
        "Change the setting that the message names before you compare costs.",
    ),
    # Methods
    "wrong-fixed-point": Explanation(
        "Without gradient tracking, Frank-Wolfe, Muon and Scion converge to the wrong point if the nodes' data differ.",
        "Use the recommended strategy, unless this run is a baseline.",
    ),
    "projected-correction": Explanation(
        "A strategy such as EXTRA corrects a step after its projection, and stalls.", "Use `PGEXTRA` or `NIDS`."
    ),
    "method-variant": Explanation(
        "These parts do not form the published method.", "Use the parts that the message names, or report a variant."
    ),
    "unstable-step": Explanation(
        "The step size or the mixing weights are outside the stable range.",
        "Take smaller steps, or use `Lazy` weights.",
    ),
    "schedule-length": Explanation(
        "The schedule does not fit the length of the run.", "Set its length, and whether it counts steps or epochs."
    ),
    "missing-exchange": Explanation(
        "The run is shorter than one round, or your strategy ends it without an exchange.",
        "Lengthen the run, or take the local steps with `nodes.limit_steps`.",
    ),
    "node-weighting": Explanation(
        "Some nodes count more than others, by their samples or their speed.", "Check that you want this objective."
    ),
    "weight-decay": Explanation(
        "Your code interferes with the strategy's weight decay.",
        "Set it between steps, and forward `nodes.move_decay` in wrappers.",
    ),
    "step-counting": Explanation(
        "The first rounds of your strategy may be miscounted.", "Call `nodes.end_step()` in each round that is a step."
    ),
    "parameter-roles": Explanation(
        "The optimizer has guessed how to treat a parameter.",
        "Check the guess, and confirm it with the argument that the message names.",
    ),
    # Constraints
    "small-feasible-set": Explanation("The projection removed most of the initial model.", "Use a larger radius."),
    "infeasible-iterates": Explanation(
        "Nodes can leave the feasible set, for example through compression, corrections or outer momentum.",
        "Check `feasibility_worst` before you trust the loss.",
    ),
    "ignored-constraint": Explanation(
        "The method or a metric ignores the feasible set or the regularizer.",
        "Use a method that supports it, or declare what the message names.",
    ),
    "suspect-function": Explanation(
        "A trial suggests a mistake in your objective, gradient or oracle.",
        "Check the function that the message names.",
    ),
    # Networks
    "disconnected-nodes": Explanation(
        "Some nodes never communicate.", "Use a connected graph, or `LocalOnly` for a baseline."
    ),
    "poor-mixing": Explanation(
        "Mixing may not bring the nodes to their mean.", "Change the weights or the links as the message says."
    ),
    "graph-reading": Explanation(
        "A part of a graph or matrix was guessed, rescaled or ignored.",
        "Check the reading; to mix with edge weights, use `EdgeWeights`.",
    ),
    "node-order": Explanation(
        "Data, nodes or links may be paired in an unintended order.", "Give them the same names."
    ),
    "time-model": Explanation(
        "Simulated time omits a cost, or counts it in a misleading way.",
        "Set the parameter of `Links` that the message names.",
    ),
    "link-units": Explanation(
        "A latency or bandwidth seems to have another unit.", "Use seconds, and bytes per second."
    ),
    "uncounted-bytes": Explanation(
        "Your compressor sends more than `bytes_sent` counts.", "Correct its `nbytes`, or declare `fixed_payload`."
    ),
    "weak-attack": Explanation("An attack has no effect.", "Change the attack or its nodes."),
    "weak-defense": Explanation(
        "A robust rule gets too few rows, or too many forged ones.", "Use more neighbors, or adjust `tolerated`."
    ),
    # Data
    "data-reading": Explanation(
        "The format or the scale of the inputs was guessed, or rows were dropped.",
        "Check the reading, and pass explicit arguments if it is wrong.",
    ),
    "label-reading": Explanation(
        "The targets could be read in another way.",
        "Check the reading, and confirm it with the argument that the message names.",
    ),
    "unused-data": Explanation(
        "Some files, samples or entries are not used.", "Select them if the model should get them."
    ),
    "node-data": Explanation(
        "The nodes may not get the samples that you intend.",
        "Set `nodes`, or pass each node's data with `gs.per_node`.",
    ),
    "evaluation-data": Explanation(
        "Evaluations use samples or random transforms of the training set.",
        "Pass separate sets, and move random transforms to `augment`.",
    ),
    "text-encoding": Explanation(
        "The tokenizer, template, padding or length does not fit the model or the texts.",
        "Use the model's own tokenizer, and check `max_length`.",
    ),
    "memory-use": Explanation(
        "Data or outputs are too large to hold, or every rank loads all data.",
        "Provide more memory, or follow the message.",
    ),
    # Models
    "initial-weights": Explanation(
        "Seeds or nodes start from weights that may distort a comparison.",
        "Pass a class or function as the model, and check `init`.",
    ),
    "missing-weights": Explanation(
        "A part of a model was not loaded or exported.", "Check that you do not need it, or save it yourself."
    ),
    "untrained-parameters": Explanation(
        "Some parameters are not trained, or not exchanged.",
        "Freeze them, or keep them in both the model and the optimizer.",
    ),
    "model-outputs": Explanation("The outputs may not fit the loss.", "Return one logit per class."),
    "per-sample-loss": Explanation(
        "Private training averages the losses of single samples, which changes your loss.",
        "Use a loss that is a mean over samples.",
    ),
    "buffer-averaging": Explanation(
        "Buffers can be stale, or wrongly averaged.",
        "Give each its own tensor, send them, and use nonnegative weights.",
    ),
    "outside-state": Explanation(
        "Training changes state outside of parameters and buffers.", "If the result depends on it, make it a buffer."
    ),
    "callback-effect": Explanation(
        "Only some processes request a stop.", "Use `run.parameters()`, and decide in the same way on every process."
    ),
    "personal-models": Explanation("No node has the averaged model.", "Evaluate and load the nodes' own models."),
    "standardized-inputs": Explanation(
        "The returned model takes standardized rows.", "Apply the task's `standardization` to new rows."
    ),
    # Running
    "slow-execution": Explanation(
        "Emulated types, uncompiled code or busy cores slow the run down.", "Remove the cause that the message names."
    ),
    "edited-code": Explanation(
        "An edit of the code does not reach all its copies.", "Reload the module, or edit the copy too."
    ),
    "not-reproducible": Explanation(
        "Results can depend on the number of processes, or on unseen inputs.",
        "Use the seeded generators that the message names, and keep no hidden state.",
    ),
    "launch-setup": Explanation(
        "The way that processes were started prevents connecting or recovering them.", "Start them as the message says."
    ),
    "platform-limit": Explanation("This operating system lacks a feature.", "Use Linux."),
    "missing-rank": Explanation(
        "A rank is silent, gone, idle or catching up.", "Check its log if you did not expect that."
    ),
    "global-synchronization": Explanation(
        "All ranks wait for each other in every step.", "Remove the collective call, or make it rare."
    ),
    "loop-order": Explanation(
        "Your loop changes or loads weights where `Decentralized` cannot follow.",
        "Change the order of calls as the message says.",
    ),
    "single-node-weights": Explanation(
        "The saved weights belong to one node.", "Save within `mean_model()`, and `track()` moving averages."
    ),
    "failed-runs": Explanation("Some runs have failed.", 'Pass `on_error="raise"` to see the exception.'),
    # Stored runs
    "incomplete-checkpoint": Explanation(
        "A checkpoint lacks some state. The run cannot be continued, or resuming may change its result.",
        "Save that state in a `state_dict()`.",
    ),
    "repeated-run": Explanation(
        "Stored work cannot be used, so a run trains again.", "Check the reason if you expected reuse."
    ),
    "unidentified-code": Explanation(
        "Your code cannot be identified or stored as it is.",
        "Define it in a module, and remove the cause that the message names.",
    ),
    "unverified-result": Explanation(
        "The files of a stored result have changed.", "Train it again with `--exp-id` or `--resume`."
    ),
    # Results
    "not-converged": Explanation(
        "A run has not converged.",
        "Take more steps, or change the step size. If the nodes' disagreement has leveled off, more steps do not help: "
        "use gradient tracking or a decaying step.",
    ),
    "worse-than-start": Explanation("A run has ended with a higher loss than at its start.", "Lower `lr`."),
    "negative-error": Explanation(
        "An error such as `suboptimality` is negative.", "Check the optimum, the oracle and feasibility."
    ),
    "missing-metric": Explanation(
        "A metric or target has no value in some runs.", "Check its spelling and unit, and provide what it needs."
    ),
    "deciding-metric": Explanation(
        "Another metric than you may expect selects the model or the winner.",
        "Add a validation set, or set `watch` or `selection`.",
    ),
    "sparse-evaluations": Explanation(
        "Evaluations are too rare to measure the cost of a target.", "Lower `eval_every`."
    ),
    "tuning-range": Explanation(
        "The best value is at the edge of those tried, or no value works.", "Add values, or set `widen`."
    ),
    "unfair-comparison": Explanation(
        "Compared runs differ in their tuning, data, code or feasible sets.",
        "Make these equal, or state the difference.",
    ),
    "incomplete-output": Explanation(
        "A figure, table, report or log is missing or incomplete.",
        "Remove the cause; `gossipsim report` then draws the results again.",
    ),
    # Other
    "general": Explanation(
        "The warning comes from your own code, or from a run that was stored without names.", "Follow its text."
    ),
}
