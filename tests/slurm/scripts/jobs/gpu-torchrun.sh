#!/bin/bash
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=2
#SBATCH --cpus-per-task=2
MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
export MASTER_ADDR WORLD_SIZE=$SLURM_NNODES
srun --kill-on-bad-exit=1 --wait=60 --jobid "$SLURM_JOB_ID" bash -c './app; rendezvous.py'
