#!/bin/bash
#SBATCH --account=batch
#SBATCH --partition=batch
#SBATCH --qos=normal
#SBATCH --time=30
./app
