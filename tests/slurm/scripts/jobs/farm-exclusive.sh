#!/bin/bash
#SBATCH --nodes=1
#SBATCH --ntasks=2
#SBATCH --mem-per-cpu=200
for seed in 1 2 3 4; do
  srun --exclusive -N1 -n1 ./app "$seed" >"seed-$seed.txt" &
done
wait
