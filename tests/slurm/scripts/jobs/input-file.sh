#!/bin/bash
#SBATCH --input=samples.txt
wc -l
