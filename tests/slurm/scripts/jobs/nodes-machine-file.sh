#!/bin/bash
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
srun hostname -s | sort >machines
uniq -c machines
scontrol show hostnames | diff - <(uniq machines)
