"""`mete ps` with more jobs than one request lists."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from test_api import SIZE, Service

from mete.admin import Admin
from mete.batch.v1 import batch_pb2, batch_pb2_grpc


@pytest.fixture(scope="module")
def jobs(cluster):
    """Held jobs, newest first."""
    with Admin(cluster.address) as admin:
        batch = Service(batch_pb2_grpc.BatchServiceStub, batch_pb2, admin.framework("batch").service_address)
    spec = {"name": "j", "role": "batch", "command": ["true"], "shape": SIZE, "conditions": {"held": True}}
    with ThreadPoolExecutor(32) as pool:
        names = list(pool.map(lambda n: batch("Submit", spec=spec, key=str(n)).job, range(1001)))
    return sorted(names, key=lambda it: -int(it.partition("-")[2]))


def test_every_format_has_each_job_once(cluster, jobs):
    def lines(*flags):
        return cluster.run("ps", "--all", *flags).stdout.splitlines()

    assert lines("-o", "name") == jobs
    assert lines("-o", "name", "--limit=1000") == jobs[:1000]
    assert lines("-o", "csv", "--fields=job,state") == ['"job","state"', *(f'"{it}","PENDING"' for it in jobs)]
    assert [json.loads(it)["waits"][:4] for it in lines("-o", "jsonl")] == ["HELD"] * len(jobs)
    assert [it.split()[0] for it in lines()] == ["JOB", *jobs]


def test_list_continues_after_a_restart_of_the_framework(cluster, jobs):
    listing = cluster.spawn(cluster.binary, "ps", "--all", "-o", "jsonl", stdout=subprocess.PIPE)
    # The first part is larger than the pipe, so the command has not asked for the second.
    first = listing.stdout.readline()
    cluster.restart("batch")
    with listing.stdout as rest:
        assert [json.loads(it)["job"] for it in (first, *rest)] == jobs
    assert listing.wait() == 0
