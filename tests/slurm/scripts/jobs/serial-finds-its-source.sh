#!/bin/bash
#SBATCH --job-name=locate
#SBATCH --time=20
scontrol show job "$SLURM_JOB_ID" | grep -oE '\b(Command|WorkDir|StdOut|TimeLimit|NumCPUs|JobState)=[^ ]*'
squeue -h -j "$SLURM_JOB_ID" -o '%j %T %l %D %C %P'
