#!/bin/bash
for part in 1 2 3; do
  sbatch -J long-run --dependency=singleton --wrap="echo $part >>order"
done
