#!/bin/bash
#SBATCH --job-name=stage
#SBATCH --mem=512M
set -euo pipefail
scratch=$(mktemp -d "${TMPDIR:-/tmp}/$USER.$SLURM_JOB_ID.XXXX")
trap 'rm -r "$scratch"' EXIT
cp samples.txt "$scratch"
cd "$scratch"
sort -r samples.txt >sorted.txt
cp sorted.txt "$SLURM_SUBMIT_DIR"
