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


@pytest.mark.parametrize("start", ["sbatch -W -o out {} ./steps", "salloc -Q {} ./steps >out"])
def test_steps_run_in_their_components(site, start):
    site.write("show", "#!/bin/sh\necho $1 $SLURM_PROCID/$SLURM_NTASKS $SLURMD_NODENAME\n")
    steps = ["./show first", "--het-group=1 ./show second", "./show a : ./show b", "--het-group=0,1 ./show both"]
    steps += ["--het-group=1 ./show c : --het-group=0 ./show d"]
    site.write("steps", "#!/bin/sh\n" + "".join(f"srun {it} | sort\n" for it in steps))
    site.run(start.format("-n1 -w n3 : -N2 -n2"))
    expected = ["first 0/1 n3", "second 0/2 n1", "second 1/2 n2", "a 0/3 n3", "b 1/3 n1", "b 2/3 n2"]
    expected += ["both 0/3 n3", "both 1/3 n1", "both 2/3 n2", "c 1/3 n1", "c 2/3 n2", "d 0/3 n3"]
    assert site.read("out").splitlines() == expected


@pytest.mark.parametrize("job", ["-n1 -w n1 : -n1 -w n2", "-N2 -w n1,n2"])
def test_parts_of_a_step_agree(site, job):
    show = site.write("show", "#!/bin/sh\necho $SLURMD_NODENAME $A $(pwd) $SLURM_JOB_NODELIST $SLURM_JOB_ID\n")
    step = f"srun -N1 -n1 --export=ALL,A=1 -D /usr {show} : -N1 -n1 {show}"
    number = site.submit(step, "-W", *job.split(), "-o", "out")
    assert sorted(site.read("out").splitlines()) == [f"{it} 1 /usr n[1-2] {number}" for it in ("n1", "n2")]


def test_efficiency_covers_all_components(mete):
    job = mete.submit("true", "-W", "--mem=100", ":", "--mem=300")
    report = mete.out("seff", int(job) + 1)
    assert (report.count("Job ID"), "of 400.00 MB" in report) == (1, True), report


def test_later_component_is_not_renamed(mete):
    job = mete.submit("true", "-H", "-J", "first", ":", "-n1")
    assert "first component" in refusal(mete, f"scontrol update jobid={job}+1 name=second")
    expect(mete, f"squeue -hj {job} -o %j", "first", "first")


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
