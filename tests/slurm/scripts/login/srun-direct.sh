#!/bin/bash
srun -N2 --ntasks-per-node=1 -t 5 --mem=200M -l ./app
