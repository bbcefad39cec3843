"""From the specs of a run to the components that its trainer gets.

probe        builds the `run_objects` (`data`, `model_factory`, the algorithm), and returns the `facts` about them
checks       errors and `warnings`: functions of the run and these facts
preflight    the probe, the checks and further `trials` for all runs of a plan, before anything is written
build        the frozen components of one run, with its `node_config`, `optimum` and `summary`, after `trimming`
dry_run      nodes and rounds outside of a run
rehearsal    the traffic and the simulated time of a run without training, for its `budget` and its `forecast`
cache        what the runs of an experiment share
"""

from gossipsim.builder.build import build_components
from gossipsim.builder.cache import clear_caches
from gossipsim.builder.data import load_task, task_key, tasks_in_memory
from gossipsim.builder.parts import Parts
from gossipsim.data.columns import Pair

Tensors = Pair

__all__ = ["Parts", "Tensors", "build_components", "clear_caches", "load_task", "task_key", "tasks_in_memory"]
