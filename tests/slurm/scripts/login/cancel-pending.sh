#!/bin/bash
job=$(sbatch --parsable --hold -J mistake --wrap=./app)
squeue -h -j "$job" -o '%t %j'
scancel --name=mistake
