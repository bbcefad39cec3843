"""From the specs of a run to the components that its trainer gets.

Checking a plan
    preflight         checks all runs before anything is written
    probe             builds the objects of a run, and tries them
    facts             what the probe has found, and these objects
    defaults          those that depend on the built parts
    checks            errors
    used_settings     the settings that the table of rules reads
    warnings          warnings
    view_checks       `rank_by`, and the records that views need
    figure_checks     `figures` and `within`
    cache             what the runs of an experiment share

Trials of single settings
    setting_trials    those that need the model and its samples
    optimizer_trials  what the user's optimizer does
    inspection        the modes and the loss of the user's model
    user_parts        the effects of the user's code
    user_files        the files that it writes to
    buffer_checks     `average_buffers`
    target_precision  targets for the suboptimality that rounding would decide
    comparisons       defaults that would differ between the cells of a comparison
    privacy           private runs
    schedules         learning-rate schedules
    devices           the device for trials

Data
    tasks             loads and checks the task
    task_loading      the same on the ranks of a torchrun job
    data              the shards, and the tensors that the nodes read
    trimming          keeps the shards of one rank
    clients           the names of the nodes
    node_names        aligns data, graph and links by them

Models
    model_factory     the model, the optimizer and the scheduler of a node
    model_source      calls the user's class or function
    models            builds and tries a model
    initial_weights   loads its initial weights
    trained           the trained model of a stored run
    export            writes it in the format of its library

Building a run
    build             its frozen components
    parts             a flat view of these components
    node_config       the settings of its nodes
    optimum           the optimum of its problem
    summary           its description

Rounds outside of a run
    trial_rounds      with real gradients
    rehearsal         without gradients, for traffic and simulated time
    meta_tensors      quick shapes for its tensors without values
    budget            turns a budget into steps
    notes             lines of the header

For a later resume
    inputs            the record of a run's inputs
    start_digests     the digests of its samples and initial model
    corrections       those that affect a run of the last release
"""
