#!/bin/bash
#SBATCH -N 2
#SBATCH --ntasks-per-node=2
srun --output=logs/%j.%s-%n-%t.out ./app
