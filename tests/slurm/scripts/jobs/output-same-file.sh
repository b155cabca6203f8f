#!/bin/bash
#SBATCH --output=samples.txt --error=./samples.txt
echo one; echo two >&2; echo three
