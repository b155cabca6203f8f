#!/bin/bash
#SBATCH --time=5
#SBATCH --signal=USR1@230
srun checkpoint.py SIGUSR1
echo "step ended with $?"
