"""What several packages need, and what depends on none of them. A module with one user belongs beside that user.

Folders
    files/          reads the user's tables and arrays
    native/         machine code from numba

Reproducible numbers
    streams         random streams by seed, node and purpose
    svd             equal bits for equal matrices
    tensor_changes  cheap readings that show whether a tensor has changed
    equal_work      reuses a result for equal input

State
    trees           a state as text and bytes
    stacked_state   optimizer state of stacked parameters
    sharing         copies of a model that share its weights
    containers      groups and dotted paths
    attributes      the attributes of any object
    sparse_pattern  the positions of a matrix's stored entries

Messages
    spelling        options as each entrance spells them
    text            paths, values and close names in errors
    named_warnings  shows, hides and stores warnings
    warning_names   the names of all warnings, with their explanations
    write_errors    errors of writing files
    waiting         what takes long
    text_table      tables for the terminal

The process
    limits          its cores and memory
    thread_binding  OpenMP's binding of its threads to cores
    cache_folder    its user's cache
    freed_memory    the allocator and the garbage collector
    memory_files    files that exist only in memory
    launchers       whether it is one of several
    addresses       how other machines reach it
    processes       whether another one is alive
    progress        when it has last advanced
    debugger        pdb during a call

Imports
    import_path     makes the user's modules importable
    lazy_exports    packages that import on demand
    trials          the gate for calls of the user's code by checks
    user_code       what counts as the user's code
    signatures      annotations with names that were not imported
    imported_texts  the text of a module at its import

PyTorch
    functional      calls a model with other values of its parameters
    readback        results of a GPU that the host needs later
    torch_private   its private APIs
"""
