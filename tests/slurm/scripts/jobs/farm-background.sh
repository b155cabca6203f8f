#!/bin/bash
#SBATCH --cpus-per-task=2
while read -r sample; do
  ./app "$sample" >"$sample.log" &
done <samples.txt
wait
