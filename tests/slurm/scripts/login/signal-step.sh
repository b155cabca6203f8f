#!/bin/bash
job=$(sbatch --parsable --wrap='srun checkpoint.py SIGUSR2; echo done')
await ready
scancel --signal=USR2 "$job"
