"""A new interpreter that imports gossipsim once, and then runs each script in a fork of its own.

A line of its input has the folder, the environment and the arguments of a script, as JSON. It answers with the exit
code. What the script prints goes to output.txt in that folder.
"""

import json
import os
import runpy
import sys

import torch._dynamo  # noqa: F401  # the first optimizer imports it

import gossipsim.experiments.launch
import gossipsim.trainers.supervised  # noqa: F401


def serve():
    """Returns only in a fork, with the request that it is to carry out."""
    for line in sys.stdin:
        child = os.fork()
        if child == 0:
            return json.loads(line)
        _, status = os.waitpid(child, 0)
        print(os.waitstatus_to_exitcode(status), flush=True)
    sys.exit()


if __name__ == "__main__":
    folder, environment, sys.argv = serve()
    os.chdir(folder)
    sys.path[0] = folder
    os.environ.clear()
    os.environ.update(environment)
    with open("output.txt", "w") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    runpy.run_path(sys.argv[0], run_name="__main__")
