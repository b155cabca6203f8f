#!/bin/bash
#SBATCH --array=0-3
./app "$SLURM_ARRAY_TASK_ID"
