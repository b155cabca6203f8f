#!/bin/bash
# Needs an idle cluster.
#SBATCH --ntasks=6
#SBATCH --ntasks-per-node=2
srun ./app
