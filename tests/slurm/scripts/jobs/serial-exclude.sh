#!/bin/bash
#SBATCH --exclude=n[1-2]
hostname | tr -d n
