#!/bin/bash
# Needs an idle cluster.
#SBATCH --nodes=1-2
#SBATCH --ntasks=8
./app
