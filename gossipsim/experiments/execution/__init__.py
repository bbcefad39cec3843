"""Executes experiments: on this machine, on the ranks of a torchrun job, or as Slurm jobs.

This file imports no executor, so `report` and `watch` need no torch.

From a command to its results
    stage                 decide, execute and report
    study                 the stages of tuning
    options               the options of a run
    python_calls          what calls from Python share

Directories
    experiment            the runs of one configuration
    work_copies           copies a result or a checkpoint into another experiment
    run_entry             one run in its directory
    environment           env.json
    code_folder           the user's code

Deciding what to train
    choice                the experiment that a start continues
    jobs                  the job that a launcher has restarted
    stored_work           the results and checkpoints of a name, and which of them counts
    stored_metrics        whether they have the metrics of a run
    decisions             keep, copy, resume, extend or train
    continuation          extends a shorter run

Executors
    executor              what all of them share
    layout                divides the cores
    core_messages         messages about too few or idle cores
    parallel_calls        whether a call from Python may use several cores
    local                 this machine
    long_runs             moves a long run from the caller's process to the free cores
    compiling             compiles kernels on a second core
    torchrun              the ranks of a torchrun job
    same_runs             whether they have planned the same runs
    shared_results        gives every rank the results
    rank_disks            which of their machines keeps the experiment
    slurm                 Slurm jobs
    post_mortem           the debugger of --debug
    forked_errors         exceptions and warnings of forked ranks, for the caller
    faults                injected faults

Output
    header                the lines above the progress
    display               progress bars
    prompts               notices breakpoints and input()
    progress/             the state behind them
    trackers              TensorBoard and its relatives
    summary               the final table
    drawing               draws the report
    warnings              each warning once
    convergence_warnings  those about runs that have not converged
    rank_by               a quantity that no run has recorded, or a new one
    terminal              exit codes, and output that cannot be written

`gossipsim plan`
    preview               lists runs and their costs
    estimates             measures memory and seconds
    forecast              predicts rounds and bytes
"""
