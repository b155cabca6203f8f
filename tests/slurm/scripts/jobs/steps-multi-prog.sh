#!/bin/bash
#SBATCH -N 1
#SBATCH -n 3
printf '%s\n' '0 ./app manager' '1-2 ./app worker %t %o' >roles.conf
srun --multi-prog roles.conf
