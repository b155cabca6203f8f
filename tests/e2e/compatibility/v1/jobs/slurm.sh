#!/bin/sh
#SBATCH --job-name=slurm --hold --chdir=/ --export=NONE
#SBATCH --array=1-4%2 --time=1:30:00 --mem=2G
#BATCH --retries 1
echo "$SLURM_ARRAY_TASK_ID"
