#!/bin/bash
#SBATCH -N 1
#SBATCH -n 3
srun -n 1 ./app prepare
srun ./app solve
srun -n 1 -J report ./app report
