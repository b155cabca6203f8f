#!/bin/bash
#SBATCH --array=0-3
#SBATCH --gres=gpu:1
#SBATCH --partition=gpu
rates=(0.1 0.01)
srun ./app "${rates[SLURM_ARRAY_TASK_ID % 2]}" $((SLURM_ARRAY_TASK_ID / 2))
