#!/bin/bash
#SBATCH --nodes=1
#SBATCH --ntasks=2
#SBATCH --gpus-per-task=1
srun ./app
srun printenv CUDA_VISIBLE_DEVICES | sort -u | wc -l
