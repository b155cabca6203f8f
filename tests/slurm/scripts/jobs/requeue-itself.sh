#!/bin/bash
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=progress.log
#SBATCH --error=/dev/null
./app "attempt ${SLURM_RESTART_COUNT:-0}"
if [ -z "$SLURM_RESTART_COUNT" ]; then
  scontrol requeue "$SLURM_JOB_ID"
  exec sleep 600
fi
