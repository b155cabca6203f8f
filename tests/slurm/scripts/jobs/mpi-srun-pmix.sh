#!/bin/bash
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
srun --mpi=pmix sum.openmpi
