#!/bin/bash
##SBATCH --nodes=3
# SBATCH --mem=900G
#BATCH --cpus 3

#SBATCH --time=5
#SBATCH --time=15
./app
#SBATCH --ntasks=3
