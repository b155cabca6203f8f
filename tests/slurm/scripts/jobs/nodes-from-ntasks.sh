#!/bin/bash
# Needs an idle cluster.
#SBATCH --ntasks=6
srun ./app
