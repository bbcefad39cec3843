#!/usr/bin/env bash
# A Slurm job: one torchrun agent per machine, 8 ranks each. A job that was cut short resumes when submitted again.
#   sbatch launch/slurm.sbatch configs/experiments/quickstart.json
#SBATCH --job-name=gossipsim
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=8
#SBATCH --time=01:00:00
#SBATCH --signal=TERM@60
# for one GPU per rank: #SBATCH --gpus-per-node=8, and `--device cuda` behind the config
set -euo pipefail
config=${1:?usage: sbatch launch/slurm.sbatch CONFIG [options of gossipsim run]}
export OMP_NUM_THREADS=1
export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK  # since 22.05, srun does not take it from sbatch
head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
port=${PORT:-$((20000 + SLURM_JOB_ID % 9000))}  # jobs that share a port on one machine end each other
exec srun python -m torch.distributed.run --nnodes="$SLURM_NNODES" --nproc_per_node="$SLURM_CPUS_PER_TASK" \
  --rdzv_backend=c10d --rdzv_endpoint="$head:$port" --rdzv_id="$SLURM_JOB_ID" \
  -m gossipsim.runner --config "$config" "${@:2}"
