#!/bin/bash
#SBATCH --partition=bigmem
./app
