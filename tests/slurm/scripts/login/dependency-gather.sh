#!/bin/bash
array=$(sbatch --parsable --array=1-3 -o part.%a --wrap='printenv SLURM_ARRAY_TASK_ID')
sbatch --depend="afterok:$array" --wrap='cat part.*'
