#!/bin/bash
#SBATCH --job-name=first_job      # shown by squeue
#SBATCH --nodes=1                 # one node
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=1
#SBATCH --mem-per-cpu=1G          # it's per core
#SBATCH --time=00:10:00
module purge
module load python/3.11
./app input.dat
