"""Holding, suspending, changing and stopping jobs."""

from pathlib import Path

import pytest
from mete.testing import wait_until
from test_status import expect, refusal


def test_holds_single_elements(site):
    job = site.submit("true", "-H", "-a1-3")
    site.run(f"scontrol release {job}_2 {job}_3")
    expect(site, f"squeue -rhj {job} -o '%K %r'", "1 JobHeldUser")
    site.run(f"scontrol release {job}_1")
    assert site.wait(job) == "COMPLETED"


def test_holds_one_element_of_a_waiting_array(mete):
    parent = mete.submit("true", "-H")
    job = mete.submit("true", "-a1-3", f"-dafterok:{parent}")
    mete.run(f"scontrol hold {job}_2 && scontrol release {parent}")
    expect(mete, f"squeue -rhj {job} -o '%K %r'", "2 JobHeldUser")


def test_requeuehold(mete):
    job = mete.submit('[ -n "$SLURM_RESTART_COUNT" ] || sleep 600')
    mete.wait(job, "RUNNING")
    mete.run(f"scontrol requeuehold {job}")
    expect(mete, f"squeue -hj {job} -o '%T %r'", "PENDING JobHeldUser")
    assert "Job is pending execution" in refusal(mete, f"scontrol requeuehold {job}")
    mete.run(f"scontrol release {job}")
    assert mete.wait(job) == "COMPLETED"


def test_updates_partition_and_memory(site):
    job = site.submit("echo $SLURM_JOB_PARTITION $SLURM_MEM_PER_NODE", "-H", "--mem=100", "-o", "out")
    site.run(f"scontrol update job={job} Partition=gpu MinMemoryNode=200")
    assert "Invalid partition name" in refusal(site, f"scontrol update job={job} Partition=nope")
    site.run(f"scontrol release {job}")
    site.wait(job)
    assert site.read("out") == "gpu 200\n"


def test_moves_a_waiting_job_to_another_role(mete):
    mete.run("mete quota set gpu --limit cpu=1")
    try:
        blocker = mete.submit("sleep 600", "-pgpu")
        mete.wait(blocker, "RUNNING")
        job = mete.submit("true", "-pgpu")
        expect(mete, f"squeue -hj {job} -o %r", "AssociationResourceLimit")
        mete.run(f"scontrol update job={job} Partition=batch")
        assert mete.wait(job) == "COMPLETED"
    finally:
        mete.run("mete quota set gpu --limit cpu=none")


def test_suspends_all_nodes(mete):
    job = mete.submit("echo $$ >> pids; srun sh -c 'echo $$ >> pids; exec sleep 600'", "-N2")
    mete.wait_for_file("pids")
    wait_until(lambda: len(mete.read("pids").split()) == 3, "the tasks")

    def states():
        return {Path(f"/proc/{it}/stat").read_text().rsplit(")")[-1].split()[0] for it in mete.read("pids").split()}

    assert "Job is not suspended" in refusal(mete, f"scontrol resume {job}")
    mete.run(f"scontrol suspend {job}")
    wait_until(lambda: states() == {"T"}, "stopped processes")
    mete.cluster.restart("batch")
    assert mete.state(job) == "SUSPENDED"
    mete.run(f"scontrol resume {job}")
    wait_until(lambda: states() == {"S"}, "running processes")
    assert mete.state(job) == "RUNNING"
    mete.run(f"scontrol suspend {job} && scancel {job}")
    wait_until(lambda: mete.state(job) == "CANCELLED", "the end", timeout=15)


@pytest.mark.long
def test_time_limit_waits_during_suspension(mete):
    job = mete.submit("touch ready; sleep 600")
    mete.wait_for_file("ready")
    mete.run(f"mete batch set {job} --time 4s && scontrol suspend {job}")
    mete.submit("sleep 5", "-W")
    assert mete.state(job) == "SUSPENDED"
    mete.run(f"scontrol resume {job}")
    assert mete.state(job) == "RUNNING"
    assert mete.wait(job) == "TIMEOUT"


@pytest.mark.long
def test_cancelled_job_has_time_to_save(site):
    job = site.submit("trap 'sleep 12; touch saved; exit' TERM; touch ready; sleep 600 & wait")
    site.wait_for_file("ready")
    site.run("scancel", job)
    site.wait_for_file("saved")
