#!/bin/bash
sbatch --wait --wrap='echo partial >result; exit 4'
echo "$? $(cat result)"
