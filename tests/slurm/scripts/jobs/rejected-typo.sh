#!/bin/bash
#SBATCH --cpu-per-task=2
./app
