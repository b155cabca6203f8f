#!/bin/bash -l
#SBATCH --job-name="two words"
#SBATCH --comment="second attempt"
#SBATCH --no-requeue
#SBATCH --nice=100
shopt -q login_shell && ./app
