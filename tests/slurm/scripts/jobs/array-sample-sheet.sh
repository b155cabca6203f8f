#!/bin/bash
#SBATCH --job-name=trim
#SBATCH --array=1-4%2
#SBATCH --cpus-per-task=2
#SBATCH --mem=1G
#SBATCH --output=logs/%x_%A_%a.out
#SBATCH --error=logs/%x_%A_%a.err
sample=$(sed -n "${SLURM_ARRAY_TASK_ID}p" samples.txt)
./app "$sample" >"$sample.trimmed"
