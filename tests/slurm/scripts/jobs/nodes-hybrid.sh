#!/bin/bash
# Needs an idle cluster.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=2
export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
srun -c "$SLURM_CPUS_PER_TASK" --cpu-bind=cores --distribution=block:block ./app
