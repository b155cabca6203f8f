#!/bin/bash
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
srun --mpi=pmi2 sum.mpich
