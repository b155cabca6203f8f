"""What steps and nested jobs inherit from their job."""

import re

import pytest

# Prints whether a second step starts while the first runs.
TWO_STEPS = """
    srun -n1 sh -c 'touch first; until [ -e end ]; do sleep 0.05; done' &
    until [ -e first ]; do sleep 0.05; done
    srun -n1 touch second 2>errors &
    until [ -e second ] || grep -qs 'temporarily disabled' errors; do sleep 0.05; done
    [ -e second ] && echo together || echo apart
    touch end; wait
"""


def output(site, script, options):
    site.submit(script, "-W", "-oout", *options.split(), check=False)
    return site.read("out").strip()


def test_two_steps(mete):
    assert output(mete, TWO_STEPS, "-n2 -c1") == "together"


def test_error_lines(mete):
    prefix = r"\[[\d-]{10}T[\d:]{8}\.\d{3}\]"
    cause = " DUE to SIGNAL Terminated"
    text = output(mete, "srun nope; scancel $SLURM_JOB_ID; sleep 600", "")
    for line in (r"execve\(\): nope: .*", rf"\*\*\* JOB \d+ ON n\d CANCELLED AT \S+{cause} \*\*\*"):
        assert re.search(f"^{prefix} error: {line}$", text, re.MULTILINE), text


def test_srun_sizes_its_job_from_a_variable(mete):
    cpus = mete.out("SRUN_CPUS_PER_TASK=2 SLURM_CPUS_PER_TASK=3 srun printenv SLURM_CPUS_ON_NODE")
    assert cpus == "3"


@pytest.mark.parametrize(
    ("job", "step", "expected"),
    [
        ("-N1 -n2 -c2", "-n1 --external-launcher", "1 4 cpu=2"),
        ("-N1 -n2 -c2", "-n1 --whole -Q", "1 2 cpu=2"),
        ("-N1 -n4", "-n1 --tres-per-task=cpu=3", "1 3 cpu=3"),
        ("-N1 -n2 --tres-per-task=cpu=2,gres/gpu=1", "-c1", "2 2 cpu=1,gres/gpu=1 gres/gpu:per_task:1"),
        ("-n1 --gpus-per-task=1 --tres-bind=gres/gpu:none", "", "1 1 gres/gpu=1 gres/gpu:none"),
        ("-N1 -G2 --cpus-per-gpu=2", "-n1 -G1", "1 2"),
        ("-N2 --ntasks-per-node=2", "-N1", "2 2"),
    ],
)
def test_what_a_step_inherits(site, job, step, expected):
    script = f"srun {step} sh -c 'echo $SLURM_NTASKS $SLURM_CPUS_ON_NODE $SLURM_TRES_PER_TASK $SLURM_TRES_BIND' | uniq"
    assert output(site, script, job) == expected


def test_a_nested_job_has_its_own_amounts(mete):
    mete.write("inner", "#!/bin/sh\nsrun sh -c 'echo $SLURM_CPUS_ON_NODE $SLURM_TRES_PER_TASK $SLURM_TRES_BIND'\n")
    assert output(mete, "sbatch -QW -o inner.out inner; cat inner.out", "-n1 -c2 --gpus-per-task=1") == "1"


def test_start_and_end_time(site):
    assert output(site, "echo $((SLURM_JOB_END_TIME - SLURM_JOB_START_TIME))", "-t5") == "300"


def test_version_needs_no_cluster(mete):
    assert mete.out("sbatch --version", env={"METE_MASTER": "127.0.0.1:1"}) == "slurm 25.11.0"
