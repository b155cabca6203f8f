#!/bin/bash
first=$(sbatch --parsable --wrap='echo index >>order')
second=$(sbatch --dependency="afterok:$first" --wrap='echo map >>order' | awk '{print $4}')
sbatch -d "afterok:$first:$second" --wrap='echo call >>order'
