#!/bin/bash
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
srun --exact -N1 -n1 bash -c 'hostname >left; await right' &
srun --exact -N1 -n1 bash -c 'hostname >right; await left' &
wait
sort -u left right | wc -l
