#!/bin/bash
#SBATCH --ntasks=1
srun bash -c 'touch up; await probed' &
await up
srun --overlap ./app monitor
touch probed
wait
