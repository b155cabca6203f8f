#!/bin/bash
#SBATCH --nodes 2
#SBATCH --ntasks-per-node 2
#SBATCH --gpus-per-node a100:2
#SBATCH --gpu-bind=none
MASTER_ADDR=$(hostname)
export MASTER_ADDR WORLD_SIZE=$SLURM_NTASKS
srun -u -l rendezvous.py
