#!/bin/bash
#SBATCH --export=NONE
echo "${PROJECT-unset} $HOME $USER"
unset SLURM_EXPORT_ENV
export STAGE=solve
srun printenv STAGE
./app
