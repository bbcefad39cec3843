#!/usr/bin/env bash
# All nodes in one process, same bits as any other way to run. Put breakpoint() into any code, yours or ours.
#   launch/debug.sh configs/experiments/quickstart.json
# On a terminal, the first failure opens pdb in your failing line.
# It continues an unfinished experiment at its failed runs, unless that is still running. --exp-id chooses the experiment.
# In a strategy `nodes.X` has every node's row; in gossipsim/mixing/kernel.py, `combine_rows` gets them as `X` and mixes them.
set -euo pipefail
config=${1:?usage: launch/debug.sh CONFIG [options of gossipsim run]}
exec python -m gossipsim.runner --config "$config" --debug "${@:2}"
