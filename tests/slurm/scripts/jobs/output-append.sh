#!/bin/bash
#SBATCH --output=samples.txt
#SBATCH --open-mode=append
./app
