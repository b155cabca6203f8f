#!/bin/bash
#SBATCH --error=/dev/null
no-such-solver input.dat
