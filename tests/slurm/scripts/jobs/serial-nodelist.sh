#!/bin/bash
#SBATCH --nodelist=n2
hostname | tr -d n
