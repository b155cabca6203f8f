#!/bin/bash
#SBATCH --begin=now+3
#SBATCH --time=0
./app
