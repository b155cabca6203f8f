#!/bin/bash
# Needs an idle cluster.
#SBATCH --nodes=1
#SBATCH --exclusive
#SBATCH --mem=0
./app "$SLURM_CPUS_ON_NODE"
