"""Usage: salloc.py ROLE UNITS LIMIT

Runs each unit on two nodes under `salloc`, two at a time. As a person would, it starts a unit again
if its allocation was revoked.
"""

import os
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

ROLE, UNITS, LIMIT = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])


def slurm(line):
    env = os.environ | {"EXIT_ON_TERM": "143"}
    return subprocess.run(["mete", "slurm", *line.split()], capture_output=True, text=True, env=env, check=False)


def run(index):
    while True:
        result = slurm(f"salloc -N2 -A {ROLE} -t {LIMIT // 60} srun ./unit {index}")
        sys.stderr.write(result.stderr)
        if result.returncode == 0:
            return "completed"
        job = re.search(r"Granted job allocation (\d+)", result.stderr)
        if job and "TIMEOUT" in slurm(f"sacct -X -j {job[1]}").stdout:
            return "timeout"
        time.sleep(1)


def report(index):
    sys.stdout.write(f"{index} {run(index)}\n")
    sys.stdout.flush()


with ThreadPoolExecutor(2) as pool:
    list(pool.map(report, range(UNITS)))
