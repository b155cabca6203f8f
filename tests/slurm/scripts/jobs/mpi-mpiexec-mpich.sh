#!/bin/bash
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
mpiexec.mpich sum.mpich
