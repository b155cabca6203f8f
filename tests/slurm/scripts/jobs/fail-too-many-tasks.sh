#!/bin/bash
#SBATCH --ntasks=1
srun -n 5 ./app
