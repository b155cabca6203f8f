#!/bin/bash
# Needs an idle cluster.
#SBATCH --partition=batch,gpu
#SBATCH --time=1:00:00
./app
