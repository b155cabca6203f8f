#!/bin/bash
# Needs an idle cluster.
#SBATCH --nodes=2
#SBATCH --ntasks=4
srun ./app
