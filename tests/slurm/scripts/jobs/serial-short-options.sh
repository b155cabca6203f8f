#!/bin/bash
#SBATCH -J fit
#SBATCH -p batch
#SBATCH -N 1
#SBATCH -n 1
#SBATCH -t 0-04:00
#SBATCH --mem 500
#SBATCH -o fit_%j.out
#SBATCH -e fit_%j.err
cd "$SLURM_SUBMIT_DIR" || exit
./app
echo "did not converge" >&2
