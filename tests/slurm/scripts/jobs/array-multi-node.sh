#!/bin/bash
#SBATCH --array=1-2
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
srun ./app
