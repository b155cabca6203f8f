#!/bin/bash
#SBATCH --ntasks=1 --cpus-per-task=2
#SBATCH hetjob
#SBATCH --ntasks=1
echo "$SLURM_HET_SIZE components"
