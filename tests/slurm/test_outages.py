"""Steps and waiting clients while the only master is frozen, and what a removed framework leaves."""

import os
import signal
import subprocess
from contextlib import contextmanager

import pytest
import sites
from mete.batch import Batch
from mete.testing import wait_until
from test_status import expect, refusal

# Its step starts when the file `go` exists. With this timeout, it waits for the masters for 30 times as long.
SCRIPT = """echo >>starts; until [ -e go ]; do sleep 0.05; done
mete --timeout {timeout} slurm srun hostname >>hosts 2>>errors"""


@pytest.fixture
def site():
    if not sites.IS_ROOT:
        pytest.skip("simulated nodes need root")
    with sites.start_mete() as site:
        yield site


@contextmanager
def frozen(site):
    master = site.cluster._daemons["m1"]
    os.kill(master.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(master.pid, signal.SIGCONT)


def wait_for_text(site, name, text):
    wait_until(lambda: (site.directory / name).exists() and text in site.read(name), f"{text!r} in {name}")


def test_step_and_client_outlast_a_silent_master(site):
    site.write("job.sh", "#!/bin/sh\n" + SCRIPT.format(timeout="2s"))
    with site.spawn("mete --timeout 2s slurm sbatch -W -N2 job.sh", stdout=subprocess.DEVNULL) as waiting:
        site.wait_for_file("starts")
        with frozen(site):
            site.write("go", "")
            wait_for_text(site, "errors", "the step waits")
        assert waiting.wait(60) == 0
    assert (site.read("starts"), len(site.read("hosts").split())) == ("\n", 2)


@pytest.mark.long
def test_step_that_gives_up_requeues_its_job(site):
    job = site.submit(SCRIPT.format(timeout="500ms"), "-N2")
    site.wait_for_file("starts")
    with frozen(site):
        site.write("go", "")
        wait_for_text(site, "errors", "gives up")
    assert site.wait(job) == "COMPLETED"
    assert site.read("starts") == "\n\n"


@pytest.mark.long
def test_allocation_without_a_client_ends(site):
    """As if the answer to the submission of `srun` had been lost."""
    job = site.out("srun printenv SLURM_JOB_ID")
    with Batch(masters=site.cluster.masters) as batch:
        orphan = batch._submit(batch.job(job)._get().spec)
    assert site.wait(orphan.id.split("-")[-1]) == "CANCELLED"


def test_jobs_of_a_removed_framework_reach_the_history(site):
    running, waiting = site.submit("sleep 600"), site.submit("true", "-H")
    site.wait(running, "RUNNING")
    site.run("mete framework rm batch --yes")
    site.cluster._daemons["batch"].wait(60)
    site.cluster.restart("batch")
    expect(site, f"sacct -XnP -j {running},{waiting} -o State", "CANCELLED", "CANCELLED")
    assert site.wait(site.submit("true", "-d", f"afterok:{running}", "--kill-on-invalid-dep=yes")) == "CANCELLED"


def test_lost_result_meets_no_condition(site):
    first, second = site.submit("false"), site.submit("true")
    site.wait(first)
    site.wait(second)
    expect(site, "sacct -XnP -o JobID", first, second)
    site.run("mete framework rm batch --yes")
    site.cluster._daemons["batch"].wait(60)
    (database,) = site.directory.parent.rglob("history.db")
    site.run(f"mete admin history prune {database} --before now --yes")
    site.cluster.restart("batch")
    assert "lacks that job's result" in refusal(site, f"sbatch -d afterok:{first} --wrap true")
    site.run(f"sbatch -d afterany:{first} --wrap true")


def test_huge_array_is_cancelled_at_once(site):
    job = site.submit("true", "-H", "-a0-999999")
    site.run(f"scancel {job}")
    expect(site, "squeue -h")
    site.cluster.restart("batch")
    assert site.cluster.json("batch", "list", "--all")[0]["cancelled"] == 1_000_000
