#!/usr/bin/env bash
# One job per node and a separate store, for Decentralized(..., on_failure="continue"). A node that dies is restarted.
#   NODES=6 launch/one_job_per_node.sh train.py
# Several machines: start it on each, with the same NODES and HEAD, and its own RANKS. HEAD hosts the store.
#   NODES=6 HEAD=10.0.0.1 RANKS="store 0 1 2" launch/one_job_per_node.sh train.py
set -u
: "${1:?usage: NODES=n launch/one_job_per_node.sh SCRIPT [its arguments]}"

export WORLD_SIZE=${NODES:?how many nodes}
export MASTER_ADDR=${HEAD:-127.0.0.1}
export MASTER_PORT=${PORT:-29500}
export TORCHELASTIC_USE_AGENT_STORE=True # rank 0 does not host the store, so it may die, too
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-1}
export TORCH_CPP_LOG_LEVEL=${TORCH_CPP_LOG_LEVEL:-ERROR}

store="
import signal
from torch.distributed import TCPStore

store = TCPStore('$MASTER_ADDR', $MASTER_PORT, is_master=True)
signal.pause()
"

run_node() {
  local restarts=0
  until python "$@"; do
    if ((restarts >= ${RESTARTS:-3})); then
      return 1
    fi
    restarts=$((restarts + 1))
    echo "rank $RANK has died; restarting it" >&2
    sleep "${RESTART_DELAY:-1}"
  done
}

groups=()
nodes=()
trap 'kill -KILL -- "${groups[@]}" 2>/dev/null' EXIT

set -m # each job gets a process group, so that its children end with it
for rank in ${RANKS:-store $(seq 0 $((NODES - 1)))}; do
  if [[ $rank == store ]]; then
    python -c "$store" </dev/null &
  else
    RANK=$rank LOCAL_RANK=${#nodes[@]} run_node "$@" </dev/null &
    nodes+=($!)
  fi
  groups+=("-$!")
done
set +m

if ((${#nodes[@]} == 0)); then
  wait # a store without nodes runs until it is interrupted
fi

status=0
for node in "${nodes[@]}"; do
  wait "$node" || status=1
done
disown -a # or the shell would report the killed store
exit $status
