#!/bin/bash
#SBATCH --nodes=1
#SBATCH --ntasks=2
#SBATCH --ntasks-per-core=1
#SBATCH --threads-per-core=1
./app
