#!/bin/bash
#SBATCH -J align
#SBATCH -o logs/%x-%u-%N-%j.out
#SBATCH -e logs/%x.%J.err
./app
echo warning >&2
