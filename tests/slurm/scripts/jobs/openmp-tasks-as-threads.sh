#!/bin/bash
#SBATCH -N 1
#SBATCH --ntasks-per-node=3
./app "$SLURM_NTASKS" "$SLURM_CPUS_ON_NODE"
