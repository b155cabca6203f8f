#!/bin/bash
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=4
#SBATCH --mem=2G
export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
./app "$OMP_NUM_THREADS"
