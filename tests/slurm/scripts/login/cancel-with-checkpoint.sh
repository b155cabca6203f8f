#!/bin/bash
job=$(sbatch --parsable -e /dev/null --wrap='trap "echo trapped" TERM; checkpoint.py SIGTERM; echo done')
await ready
scancel "$job"
