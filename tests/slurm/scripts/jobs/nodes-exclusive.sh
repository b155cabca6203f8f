#!/bin/bash
# Needs an idle cluster.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
srun ./app
