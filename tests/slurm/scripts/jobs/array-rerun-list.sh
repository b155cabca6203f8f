#!/bin/bash
#SBATCH --array=2,7,11-12
#SBATCH --output=rerun-%j.out
mkdir "run-$SLURM_JOB_ID" && ./app "$SLURM_ARRAY_TASK_ID"
