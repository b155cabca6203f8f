#!/bin/bash
#SBATCH -p gpu
#SBATCH --gres=gpu:a100:2
srun ./app
