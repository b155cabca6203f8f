"""Partitions, QOS and the submit hook, through `mete submit`, Python and Dask."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from dask import config
from distributed import Client

import mete
from mete.admin import Admin, ServerWarning
from mete.batch import Batch, Executor
from mete.dask import MeteCluster, WorkerError
from mete.testing import Cluster, wait_until

MANUAL = Path(__file__).parents[3] / "docs/policy.md"
POLICY = """
[cluster]
default_partition = "first"
[partitions.first]
nodes = ["n1"]
[partitions.second]
nodes = ["n2"]
max_time = "1h"
max_job = { cpu = 1 }
[qos.low]
[roles.science]
account = "physics"
"""


@pytest.fixture(scope="module")
def hook(tmp_path_factory):
    path = tmp_path_factory.mktemp("site") / "hook"
    path.touch(0o755)
    return path


@pytest.fixture(scope="module")
def cluster(hook):
    with Cluster(agents=2, roles=["science"]) as cluster:
        apply_policy(cluster)
        cluster.spawn(cluster.binary, "batch", "start", "--all-roles", "--listen=127.0.0.1:0", "--submit-hook", hook)
        wait_until(lambda: not cluster.run("ps", check=False).returncode, "the batch framework")
        yield cluster


@pytest.fixture
def batch(cluster, hook):
    hook.write_text("#!/bin/sh\n")
    with Batch() as batch:
        yield batch


def apply_policy(cluster, text=POLICY):
    path = cluster.directory / "policy.toml"
    path.write_text(text)
    cluster.run("policy", "apply", "-f", path, "--yes")


def placement(job):
    row = job.status()
    return row.partition, row.qos, row.role


def test_job_runs_in_partition(cluster, batch):
    job = batch.submit(["true"], partition=["second"], qos="low", hold=True)
    listed = next(it for it in cluster.json("ps") if it["job"] == job.id)
    assert (listed["partition"], listed["qos"], listed["held_by_operator"]) == ("second", "low", False)
    job.release()
    job.wait("1m")
    assert job.elements()[0].node == "n2"


def test_job_file(cluster, batch, tmp_path):
    path = tmp_path / "job.toml"
    path.write_text("partition = 'first,second'\nqos = 'low'\n")
    job = batch.job(cluster.run("submit", "--hold", "--time=1m", path, "--", "true").stdout.strip())
    assert placement(job) == ("first,second", "low", "batch")


def test_move(cluster, batch):
    job = batch.submit(["true"], hold=True, time_limit="10m")
    job.move(partition="second")
    cluster.run("batch", "set", job.id, "--qos", "low")
    assert placement(job) == ("second", "low", "batch")
    refused = cluster.run("batch", "set", job.id, "--time", "2h", check=False)
    assert (refused.returncode, "mete policy show" in refused.stderr) == (1, True)


def test_refusal_names_rule(batch):
    with pytest.raises(mete.PolicyError) as refusal:
        batch.submit(["true"], partition="second", time_limit="2h")
    assert refusal.value.facts["rule"] == "max_time"
    with pytest.raises(mete.PolicyError):
        Executor(partition="third", batch=batch)


@pytest.mark.parametrize("body", ["true", "srun true"])
def test_sbatch_names_apply(cluster, batch, tmp_path, body):
    path = tmp_path / "job.sh"
    path.write_text(f"#!/bin/sh\n#SBATCH -p second --qos low -A physics\n{body}\n")

    def submit(*flags):
        return placement(batch.job(cluster.run("submit", "--hold", *flags, path).stdout.strip()))

    assert submit() == ("second", "low", "science")
    assert submit("--partition=first", "--role=batch") == ("first", "low", "batch")


@pytest.mark.filterwarnings("ignore:the gang")
def test_hook_of_manual(cluster, batch, hook):
    hook.write_text(re.search(r"(?s)```python\n(.*?)```", MANUAL.read_text())[1])
    with pytest.warns(ServerWarning, match="get one hour"):
        assert batch.submit(["true"], gpus=1, hold=True).status().time_limit_ms == 3_600_000
    assert cluster.run("submit", "--gpus=1", "--hold", "--", "true").stderr.count("get one hour") == 1
    with pytest.raises(mete.PolicyError, match="large-jobs") as refusal:
        batch.submit(["true"], gang=3, gpus=4)
    assert refusal.value.facts["rule"] == "hook"


def test_broken_hook_blocks_only_submissions(batch, hook):
    job = batch.submit(["true"], hold=True)
    hook.write_text("#!/bin/sh\nexit 3\n")
    with pytest.raises(mete.HookFailedError, match="code 3"):
        batch.submit(["true"])
    job.cancel()
    assert job.state() == "cancelled"


def test_claim_needs_secure_cluster(cluster):
    with (
        pytest.raises(mete.MeteError, match="secure cluster"),
        mete.start(mete.Framework(), name="f", role="dev") as it,
    ):
        it.want("c", mete.Claim(cpus=1, partition="second"))


def test_dask_runs_in_partition():
    with Cluster(agents=2, roles=["science"], secure=True) as cluster:
        apply_policy(cluster)
        target = {"masters": cluster.address, "credentials": cluster.credentials, "memory": "256MiB"}
        with pytest.raises(mete.PolicyError, match="no partition 'third'"):
            MeteCluster(partition="third", **target)
        for rule, options in {"max_job": {"cores": 2}, "max_time": {"task_options": {"time_limit": "2h"}}}.items():
            with (
                MeteCluster(1, partition="second", **options, **target) as dask,
                pytest.raises(WorkerError, match=rule),
            ):
                dask.wait_for_workers(1, timeout=30)
        with MeteCluster(1, partition="second", task_options={"time_limit": "10m"}, **target):
            tasks = wait_until(lambda: cluster.json("task", "list"), "a worker's task")
            assert {it["node"] for it in tasks} == {"n2"}


@pytest.mark.parametrize("secure", [False, True], ids=["open", "secure"])
def test_dask_takes_default_role(secure, monkeypatch):
    monkeypatch.setenv("USER", "other" if secure else "tester")
    with Cluster(agents=0, roles=["all", "part", "own"], secure=secure) as cluster:

        def role(**options):
            with MeteCluster(masters=cluster.address, credentials=cluster.credentials, **options) as dask:
                return dask._session._demand.build("c", dask._claim).role

        assert role(role=None) == "dev"
        policy = "cluster.default_partition = 'p'\n"
        for table, expected in [("partitions.p", "part"), ("cluster", "part"), ("users.tester", "own")]:
            policy += f"{table}.default_role = '{'all' if table == 'cluster' else expected}'\n"
            apply_policy(cluster, policy + "[partitions.q]")
            assert role(role=None) == expected
            if secure and table == "cluster":
                assert role(role=None, partition="q") == "all"
        assert role() == "dev"


@pytest.mark.long
def test_dask_outlives_policy_limit():
    if os.geteuid() == 0:
        try:
            nobody = ["setpriv", "--reuid=nobody", "--clear-groups"]
            subprocess.run([*nobody, sys.executable, "-c", "import distributed"], check=True)
        except subprocess.CalledProcessError:
            pytest.skip("tasks run as nobody, who cannot use this interpreter")
    # The workers may run as another user, who cannot write to the tests' directory.
    with Cluster(secure=True) as cluster, config.set(temporary_directory=None):
        apply_policy(cluster, "qos.short.max_time = '60s'")
        target = {"masters": cluster.address, "credentials": cluster.credentials, "memory": "400MiB"}
        with MeteCluster(1, qos="short", claim_options={"cpus": 0.5}, **target) as dask, Client(dask) as client:
            client.wait_for_workers(1, 60)
            data = client.scatter(42)
            wait_until(lambda: dask.observed and "worker-0" not in dask.observed, "the handover", timeout=120)
            assert data.result(60) == 42
            assert "TIME_LIMIT" not in dask.get_logs(workers=False)["Cluster"]


def test_admin_changes_the_policy(cluster):
    with Admin() as admin:
        before = admin.policy()
        changed = type(before.policy)(tables=before.policy.tables)
        changed.tables.add(scope={"kind": "POLICY_SCOPE_KIND_QOS", "name": "added"}).rules["priority"].number = 3
        revision = admin.set_policy(changed, revision=before.revision)
        assert "priority = 3" in cluster.run("policy", "export").stdout
        with pytest.raises(mete.ConflictError):
            admin.set_policy(before.policy, revision=before.revision)
        admin.set_policy(before.policy, revision=revision)
        assert "science" in [it.role for it in admin.shares().shares]
