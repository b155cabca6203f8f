#!/bin/bash
#SBATCH --job-name=segment
segment=${1:-1}
./app "$segment"
if ((segment < 3)); then
  sbatch --dependency="afterok:$SLURM_JOB_ID" nested-resubmit.sh $((segment + 1))
fi
