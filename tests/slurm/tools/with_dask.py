"""Computes on two workers, cancels them, and reads the log of a job that fails."""

import os
import time
from pathlib import Path

from dask_jobqueue import SLURMCluster
from distributed import Client


def start(name, **options):
    scheduler = {"dashboard": False, "dashboard_address": "127.0.0.1:0"}
    size = {"cores": 1, "memory": "1GB", "nanny": False, "death_timeout": 600}
    return SLURMCluster(
        job_name=name, log_directory="logs", interface="lo", scheduler_options=scheduler, **size, **options
    )


with start("works") as cluster, Client(cluster, timeout=600) as client:
    cluster.scale(jobs=2)
    client.wait_for_workers(2)
    assert client.submit(sum, client.map(lambda n: n * n, range(10))).result() == 285
    assert isinstance(client.submit(lambda: 1 / 0).exception(), ZeroDivisionError)
    ids = client.run(lambda: os.environ["SLURM_JOB_ID"]).values()
    assert set(ids) == {job.job_id for job in cluster.workers.values()}

# Workers may exit before they are cancelled. This job cannot.
with start("cancelled", n_workers=1, job_script_prologue=["touch started", "sleep 1000"]):
    while not Path("started").exists():
        time.sleep(0.2)

# dask-jobqueue never asks for a job's state, so the log is its only report of a failure.
with start("fails", n_workers=1, job_script_prologue=["echo broken >&2", "exit 3"]) as cluster:
    (job_id,) = (job.job_id for job in cluster.workers.values())
    while os.popen(f"squeue -h -t all -o %T -j {job_id}").read() != "FAILED\n":
        time.sleep(0.2)
    assert Path(f"logs/fails-{job_id}.err").read_text() == "broken\n"
