#!/bin/bash
while read -r sample; do
  sbatch -J "$sample" -o "logs/$sample.out" -t 10 --mem=100M --wrap="./app $sample"
done <samples.txt
