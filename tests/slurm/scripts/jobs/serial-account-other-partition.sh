#!/bin/bash
#SBATCH -A batch
#SBATCH -p gpu
#SBATCH --time=30:00
./app
