#!/bin/bash
#SBATCH -N 1
#SBATCH -n 2
srun wc -l <samples.txt
