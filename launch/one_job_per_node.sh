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
export OMP_PROC_BIND=false # OpenMP would bind all ranks to the same core
export TORCH_CPP_LOG_LEVEL=${TORCH_CPP_LOG_LEVEL:-ERROR}

ranks=${RANKS:-store $(seq 0 $((NODES - 1)))}

# On several machines, gloo needs the interface that leads to the head. A container's name is unknown until it starts.
if [[ -n ${RANKS:-} && -z ${GLOO_SOCKET_IFNAME:-} && $ranks != store ]]; then
  until interface=$(python -m gossipsim.utils.addresses interface "$MASTER_ADDR"); do
    if (($? != 1 || SECONDS > 1800)); then exit 1; fi
    sleep 5
  done
  if [[ -n $interface ]]; then export GLOO_SOCKET_IFNAME=$interface; fi
fi

store="
import signal, sys
from torch.distributed import DistNetworkError, TCPStore

try:
    store = TCPStore('127.0.0.1', $MASTER_PORT, is_master=True)  # it listens on all addresses
except DistNetworkError as error:
    sys.exit(f'error: the store cannot use port $MASTER_PORT; give each job its own PORT. {error}')
print('listening', flush=True)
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

processes=()
nodes=()
trap 'kill -KILL -- "${processes[@]}" 2>/dev/null' EXIT

# The store starts first, or the nodes could join another job on this port. With the variable, torch ignores a used port.
if [[ $ranks == *store* ]]; then
  exec 3< <(TORCHELASTIC_USE_AGENT_STORE=False exec python -c "$store" </dev/null)
  processes+=($!)
  read -r _ <&3 || exit 1
fi

set -m # each job gets a process group, so that its children end with it
for rank in $ranks; do
  if [[ $rank != store ]]; then
    RANK=$rank LOCAL_RANK=${#nodes[@]} run_node "$@" </dev/null &
    nodes+=($!)
    processes+=("-$!")
  fi
done
set +m

if ((${#nodes[@]} == 0)); then
  read -r _ <&3 # a store without nodes runs until it is interrupted
fi

status=0
for node in "${nodes[@]}"; do
  wait "$node" || status=1
done
exit $status
