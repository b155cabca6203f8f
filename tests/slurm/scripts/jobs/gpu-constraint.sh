#!/bin/bash
#SBATCH --gres=gpu:1
#SBATCH --constraint=a100
./app
