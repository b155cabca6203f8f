#!/bin/bash
#SBATCH --output=logs/%A_%a.out
./app
