#!/bin/bash
#SBATCH --job-name=outer
#SBATCH --array=9
sbatch --job-name=inner --array=1-2 --output=inner.%a --wrap=./app
