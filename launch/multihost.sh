#!/usr/bin/env bash
# Several machines: start this on each of them, with the same HEAD (the address of one of them), HOSTS and CONFIG.
# They need the same installation and input files, but no shared file system; the head keeps the results on its disk.
#   HEAD=10.0.0.1 HOSTS=2 PROCESSES=4 launch/multihost.sh configs/experiments/quickstart.json
# Jobs that run at the same time with the same HEAD need different values of PORT.
set -euo pipefail
config=${1:?usage: HEAD=host HOSTS=n launch/multihost.sh CONFIG [options of gossipsim run]}
export OMP_NUM_THREADS=1
export OMP_PROC_BIND=false  # OpenMP would bind all ranks to the same core
# At the end a machine may say that the rendezvous has gone: the head was first to leave. That is no failure.
export TORCH_CPP_LOG_LEVEL=ERROR
# The agent is torchrun, with this machine's address and interface on the route to the head.
exec python -m gossipsim.world.agent \
  --nnodes="${HOSTS:?how many machines}" --nproc_per_node="${PROCESSES:-1}" \
  --rdzv_backend=c10d --rdzv_endpoint="${HEAD:?address of one of them}:${PORT:-29500}" --rdzv_id="${JOB:-gossipsim}" \
  -m gossipsim.runner --config "$config" "${@:2}"
