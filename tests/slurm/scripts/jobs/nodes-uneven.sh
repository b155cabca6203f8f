#!/bin/bash
# Needs an idle cluster.
#SBATCH -N 2
#SBATCH -n 5
srun ./app
