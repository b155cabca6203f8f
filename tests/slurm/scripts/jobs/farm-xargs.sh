#!/bin/bash
#SBATCH -N 1
#SBATCH -n 2
xargs -P "$SLURM_NTASKS" -n 1 srun -n1 -c1 --exact ./app <samples.txt
