#!/bin/bash
#SBATCH --mem=900G
./app
