#!/bin/bash
#SBATCH --nodes=1
#SBATCH --ntasks=2
module load openmpi
mpirun.openmpi -np "$SLURM_NTASKS" sum.openmpi
