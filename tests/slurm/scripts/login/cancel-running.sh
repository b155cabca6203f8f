#!/bin/bash
job=$(sbatch --parsable --wrap=': >ready; exec sleep 600')
await ready
scancel "$job"
