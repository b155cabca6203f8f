#!/bin/bash
#SBATCH --time=00:05:00
#SBATCH --signal=B:USR1@230
trap 'echo saving; kill $!; exit 0' USR1
sleep 600 &
wait
