"""Prints the seconds that HyperQueue takes for no-op tasks. Arguments: TASKS SLOTS."""

import contextlib
import fcntl
import os
import socket
import struct
import sys
import time

from hyperqueue import Client, Job, LocalCluster
from hyperqueue.cluster import WorkerConfig

SIOCSIFFLAGS = 0x8914
IFF_UP = 1
STALL_SECONDS = 60


def progress(client: Client, job_id: int) -> dict[str, int]:
    """Polls once. HyperQueue's own wait would round the time up to a second."""
    counts: dict[str, int] = {}

    def interrupt(jobs: dict[int, dict[str, int]]) -> None:
        counts.update(jobs[job_id])
        raise InterruptedError

    with contextlib.suppress(InterruptedError):
        client.connection.wait_for_jobs([job_id], interrupt)
    return counts


def measure(client: Client, tasks: int) -> float:
    job = Job()
    for _ in range(tasks):
        job.program(["true"], stdout=None, stderr=None)
    # `Client.submit` would include the time that Python needs to describe the tasks.
    description = job._build(client)
    start = last_change = time.monotonic()
    job_id = client.connection.submit_job(description)
    finished = 0
    while finished < tasks:
        time.sleep(max(0.02, (time.monotonic() - start) / 200))
        counts = progress(client, job_id)
        if counts["finished"] > finished:
            finished, last_change = counts["finished"], time.monotonic()
        elif counts["completed"] or time.monotonic() - last_change > STALL_SECONDS:
            sys.exit(f"tasks failed or stalled: {counts}")
    return time.monotonic() - start


def main() -> None:
    tasks, slots = map(int, sys.argv[1:])
    with socket.socket() as control:
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    # Clients connect to the server's host name.
    socket.sethostname("localhost")
    cluster = LocalCluster(os.path.abspath(f"hyperqueue-{slots}"), WorkerConfig(cores=slots))
    client = cluster.client()
    measure(client, slots)
    print(measure(client, tasks), flush=True)
    # Also ends the server's and the worker's threads.
    os._exit(0)


main()
