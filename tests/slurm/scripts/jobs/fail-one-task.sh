#!/bin/bash
#SBATCH -N 1
#SBATCH -n 2
srun bash -c "exit \$((SLURM_PROCID * 3))"
