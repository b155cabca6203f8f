#!/bin/bash
printf '%s\n' '#!/bin/sh' '#SBATCH -J script -t 5 -p batch' './app "$@"' >job
SBATCH_PARTITION=gpu SBATCH_JOB_NAME=environment sbatch -J line job --size 3 'a b'
rm job
