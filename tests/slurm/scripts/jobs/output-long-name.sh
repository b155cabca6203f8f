#!/bin/bash
#SBATCH --job-name=ocean_model_resolution=0.25deg+mixing=kpp+forcing=era5+member=0017
#SBATCH --output=%x.o%j
./app
