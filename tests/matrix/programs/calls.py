"""`calls.py executor|dask ROLE COUNT LIMIT_SECONDS` runs each unit as a call, and prints its outcome."""

import concurrent.futures
import os
import signal
import socket
import sys
import threading
from pathlib import Path

PYTHON = str(Path.home() / "python")


def unit(index):
    """The same as the script `unit`."""
    if threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with socket.create_connection(("127.0.0.1", 7000)) as ledger, ledger.makefile("rw") as stream:
        print(os.environ["METE_ROLE"], index, 0, os.getuid(), socket.gethostname(), file=stream, flush=True)
        stream.readline()
        print("finished", file=stream, flush=True)
    return index


def report(index, future):
    if error := future.exception():
        outcome = "timeout" if getattr(error, "code", None) == "TIME_LIMIT" else f"failed: {error!r}"
    else:
        outcome = "completed" if future.result() == index else "failed: wrong result"
    print(index, outcome, flush=True)


def executor(role, count, limit):
    from mete.batch import Executor

    with Executor(2, role=role, cpus=0.04, memory="128MiB", time_limit=limit, python=PYTHON) as pool:
        futures = {pool.submit(unit, index): index for index in range(count)}
        for future in concurrent.futures.as_completed(futures):
            report(futures[future], future)


def dask(role, count, limit):
    from distributed import Client, as_completed
    from mete.dask import MeteCluster

    options = {
        "claim_options": {"cpus": 0.08},
        "task_options": {"time_limit": limit},
        "scheduler_options": {"dashboard": False},
    }
    cluster = MeteCluster(n_workers=1, cores=2, memory="512MiB", role=role, python=PYTHON, **options)
    with cluster, Client(cluster) as client:
        futures = {client.submit(unit, index): index for index in range(count)}
        for future in as_completed(futures):
            report(futures[future], future)
            future.release()  # Dask computes a result again if it is lost while a client wants it.


if __name__ == "__main__":
    {"executor": executor, "dask": dask}[sys.argv[1]](sys.argv[2], *map(int, sys.argv[3:]))
