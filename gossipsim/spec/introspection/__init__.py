"""Reads the user's code: bytecode, syntax trees, closures and the objects that they refer to.

What is read here may choose a speed, warn, refuse to resume, or stand in for the trial of code that has effects. It
never decides what a run means. The contracts in pyproject.toml therefore list the packages that may import this one,
and keep `dis` and `ast` inside it.

    bytecode         what the instructions of a function do
    references       takes functions, methods, partials and closures apart, for all other modules
    python_code      the verdict on the purity of a model, a loss, an oracle or a scheduler
    traceable        whether a forward pass only calls PyTorch
    log_variables    whether a variable that training changes is read, or only kept for a log
    outside_changes  replaced parameters, and changed tensors and numbers that are not buffers
    reached_values   watches the Python values that some code reads
    structure        compares and watches the layers and settings of models
    identity         digests of objects, for the keys of runs
    own_code         digests of the user's modules as they were imported, for the keys of runs
    module_source    the statements of one module and their digests
    loaded_code      the text that a module had when it was imported
    values           the code and the values in memory that the user's objects name, for the records of runs
"""
