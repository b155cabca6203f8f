#!/bin/bash
#SBATCH --time=1
./app
exec sleep 600
