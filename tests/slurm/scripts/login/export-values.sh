#!/bin/bash
sbatch --export=ALL,ALPHA=0.5,BETA=2 --wrap='printenv ALPHA BETA PROJECT'
sbatch --export=ALPHA=1 --wrap='./app; printenv ALPHA PROJECT || echo unset'
