#!/bin/bash
#SBATCH --chdir=logs
#SBATCH --output=run.log
pwd
../app
