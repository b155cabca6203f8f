#!/bin/bash
job=$(sbatch --parsable --hold --wrap='exit 2')
sbatch -d "afternotok:$job" --wrap='./app recover'
sbatch -d "afterany:$job" --wrap='./app clean'
sbatch -d "afterok:$job" --kill-on-invalid-dep=yes --wrap='./app publish'
scontrol release "$job"
