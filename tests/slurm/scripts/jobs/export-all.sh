#!/bin/bash
#SBATCH --export=ALL
printenv PROJECT odd.name
srun bash -c 'module list'
