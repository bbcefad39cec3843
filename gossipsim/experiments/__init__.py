"""Takes an experiment from its configuration to stored runs. The commands and `gossipsim.train` both end up here.

launch          all steps of that way in one function; start here
arguments       the arguments of Python calls, as specs of a configuration
argument_types  their types
builder/        checks one run, and builds its components
execution/      decides which runs start, and where; shows their progress
"""
