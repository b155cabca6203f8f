#!/usr/bin/env python3
#SBATCH --cpus-per-task=2
#SBATCH --output=pool.out
import multiprocessing
import os


def square(number):
    return number * number, os.path.isfile(__file__)


if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(int(os.environ["SLURM_CPUS_PER_TASK"])) as pool:
        print(pool.map(square, range(4)))
    os.system("./app >app.out")
