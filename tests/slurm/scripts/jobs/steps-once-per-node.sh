#!/bin/bash
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
srun --ntasks="$SLURM_NNODES" --ntasks-per-node=1 ./app unpack
srun ./app solve
