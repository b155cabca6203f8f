#!/bin/bash
#SBATCH --nodes=3
srun hostname | sort -u | wc -l
srun ./app
