#!/bin/bash
#SBATCH --job-name=notify
#SBATCH --mail-type=END,FAIL
#SBATCH --mail-user=ada@example.org
#SBATCH --mem=1gb
#SBATCH --time=2-00:00:00
./app
