#!/bin/bash
job=$(sbatch --parsable --wrap='echo 42 >result')
while squeue -u "$USER" | grep -qw "$job"; do sleep 2; done
cat result
