"""Heterogeneous jobs."""

import pytest
import sites
from test_status import expect, refusal

SCRIPT = """#!/bin/bash
#SBATCH -N1 -n2 -c2 --mem=100 -J first -m cyclic
#SBATCH hetjob
#SBATCH -N2 -n2 --gres=gpu:1 -J second
env > variables
"""

POLICY = """
cluster = { default_partition = "small" }
partitions.small = { nodes = ["n2", "n3"] }
partitions.large = { nodes = ["n1"] }
users.root = { cap = { cpu = 5 } }
"""


def test_components_have_their_own_variables(site):
    job = int(site.submit(SCRIPT, "-W"))
    found = dict(it.split("=", 1) for it in site.read("variables").splitlines() if it.startswith("SLURM_"))
    expected = {
        "JOB_ID": (job, job + 1),
        "JOB_NAME": ("first", "second"),
        "JOB_NUM_NODES": (1, 2),
        "JOB_CPUS_PER_NODE": (4, "1(x2)"),
        "JOB_PARTITION": ("batch", "batch"),
        "MEM_PER_NODE": (100, 100),
        "NTASKS": (2, 2),
        "TASKS_PER_NODE": (2, "1(x2)"),
    }
    for name, values in expected.items():
        assert [found[f"SLURM_{name}_HET_GROUP_{it}"] for it in (0, 1)] == list(map(str, values))
        assert found[f"SLURM_{name}"] == str(values[0])
    assert (found["SLURM_HET_SIZE"], found["SLURM_DISTRIBUTION_HET_GROUP_0"]) == ("2", "cyclic")
    assert not {"SLURM_CPUS_PER_TASK", "SLURM_CPUS_PER_TASK_HET_GROUP_1"} & found.keys()
    lists = ",".join(found[f"SLURM_JOB_NODELIST_HET_GROUP_{it}"] for it in (0, 1))
    assert sorted(site.out("scontrol", "show", "hostnames", lists).split()) == list(sites.NODES)
    assert int(site.submit("true", "-H")) == job + 2


def test_components_start_together(mete):
    blocker = mete.submit("sleep 600", "-N2", "--exclusive")
    mete.wait(blocker, "RUNNING")
    job = mete.submit("sleep 600", "-n1", ":", "-c2")
    expect(mete, f"squeue -hj {job} -o '%i %T %r'", f"{job}+0 PENDING Resources", f"{job}+1 PENDING Resources")
    mete.run("scancel", blocker)
    expect(mete, f"squeue -hj {job} -o '%i %T %C'", f"{job}+0 RUNNING 1", f"{job}+1 RUNNING 2")
    mete.run("scancel", int(job) + 1)
    assert mete.wait(job) == "CANCELLED"


def test_components_survive_a_restart(mete):
    job = mete.submit("until [ -e go ]; do sleep 0.1; done", "-n1", ":", "-c3", ":", "-n1")
    mete.wait(job, "RUNNING")
    listing = f"squeue -hj {job} -t all -o '%i %N %C'"
    before = mete.out(listing)
    mete.cluster.restart("batch")
    assert mete.out(listing) == before
    mete.write("go", "")
    assert mete.wait(job) == "COMPLETED"
    assert mete.out(listing) == before


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("-a 1-2 : -n1", "Invalid job array specification"),
        ("-N2 : -N2", "Requested node configuration is not available"),
        ("-p gpu : -p batch", "give all the same account or partition"),
    ],
)
def test_refuses_what_cannot_run_together(mete, options, message):
    assert message in refusal(mete, f"sbatch {options} --wrap true")


@pytest.mark.long
def test_policy_applies_to_the_total():
    if not sites.IS_ROOT:
        pytest.skip("simulated nodes need root")
    with sites.start_mete() as site:
        site.write("policy.toml", POLICY)
        site.run("mete policy apply -f policy.toml --yes")
        assert "6 cpu" in refusal(site, "sbatch -c3 : -c3 -p large --wrap true")
        blocker = site.submit("sleep 600", "-c2")
        site.wait(blocker, "RUNNING")
        job = site.submit("sleep 600", "-c2", "-w", "n3", ":", "-c2", "-p", "large")
        expect(site, f"squeue -hj {job} -o '%T %r'", *["PENDING AssocGrpCpuLimit"] * 2)
        site.run("scancel", blocker)
        expect(site, f"squeue -hj {job} -Si -o '%T %P %N'", "RUNNING small n3", "RUNNING large n1")
