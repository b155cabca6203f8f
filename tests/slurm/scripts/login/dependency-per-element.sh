#!/bin/bash
array=$(sbatch --parsable -a 1-2 -o part.%a --wrap='printenv SLURM_ARRAY_TASK_ID')
sbatch -a 1-2 -d "aftercorr:$array" --wrap="cat part.\$SLURM_ARRAY_TASK_ID"
