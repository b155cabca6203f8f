#!/bin/bash
#SBATCH --nodes=2
#SBATCH --tasks-per-node=1
mapfile -t nodes < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
srun --nodes=1 --ntasks=1 -w "${nodes[0]}" bash -c './app head; touch up; await joined' &
await up
srun --nodes=1 --ntasks=1 -w "${nodes[1]}" bash -c './app worker; touch joined'
wait
