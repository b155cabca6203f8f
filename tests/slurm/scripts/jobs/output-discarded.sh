#!/bin/bash
#SBATCH --output=/dev/null
#SBATCH --error=errors.txt
./app
echo kept >&2
