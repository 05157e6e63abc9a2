#!/bin/bash
# Written by `degan slurm`. To submit it: sbatch /shared/runs/eight/job.sh
#SBATCH --job-name=eight
#SBATCH --ntasks=8
#SBATCH --signal=USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=/shared/runs/eight/slurm.txt
#SBATCH --time=8:00:00

# Some versions of srun take the CPUs of a task from this variable alone.
if [ -n "$SLURM_CPUS_PER_TASK" ]; then
    export SRUN_CPUS_PER_TASK="$SLURM_CPUS_PER_TASK"
fi
# The tasks save when the job is cancelled, and requeue it at its time limit. This script must outlive them.
trap : TERM
# A worker that dies does not end the others.
PYTHONSAFEPATH=1 srun --kill-on-bad-exit=0 python3 -m degan.worker.batch /shared/runs/eight
