#!/bin/bash
salloc -N2 --ntasks-per-node=1 -t 5 bash -c './app local; srun ./app remote'
