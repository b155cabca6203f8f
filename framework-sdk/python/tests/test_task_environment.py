"""Compares docs/develop/task-environment.md with what real tasks receive, in both directions."""

import json
import re
import subprocess

import pytest
from pages import ROOT

import mete
from mete.testing import Cluster

PAGE = (ROOT / "docs/develop/task-environment.md").read_text()
INHERITED = {"HOME": "/", "USER": "tester", "LANG": "C", "SHELL": "/bin/sh", "TMPDIR": "/tmp"}
DEFAULTS = ("OMP_NUM_THREADS", "METE_THREADS", "PYTHONUNBUFFERED")
# What the shell received, without the variables that it adds.
DUMP = r"tr '\0' '\n' </proc/$$/environ"
SBATCH = ("slurm", "sbatch", "--wait")


def documented(*headings):
    """The names in the first column of these sections' tables."""
    sections = "".join(PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0] for heading in headings)
    return set(re.findall(r"`(.+?)`", "".join(re.findall(r"^\|(.+?)\|", sections, re.MULTILINE))))


def names(printed):
    found = re.findall(r"^(\w+)=", printed, re.MULTILINE)
    return {re.sub(r"^(OMPI_MCA_|PRTE_MCA_|HYDRA_).*", r"\1*", name) for name in found}


def job(cluster, *arguments, via=("run",)):
    """Runs a job from a known environment and returns its output."""
    env = {**cluster.variables, **INHERITED, "PATH": "/usr/bin:/bin"}
    command = [cluster.binary, *via, *arguments]
    return subprocess.check_output(command, env=env, cwd=cluster.directory, input="", text=True, timeout=120)


def task(script, **claim):
    """Runs a task without the batch framework and returns its output."""
    lines = []

    class One(mete.Framework):
        def connected(self, session):
            session.want("one", mete.Claim(**claim))

        def offers(self, session, offers):
            for slot in offers:
                slot.launch(mete.Task("one", ["sh", "-c", script]))

        def update(self, session, update):
            if update.terminal:
                lines[:] = session.logs(update.run)
                session.teardown()

    with mete.start(One(), name="one", role="dev") as session:
        session.wait(timeout=120)
    return "\n".join(lines)


@pytest.fixture(scope="module")
def cluster():
    with Cluster(agents=0, batch=True) as cluster:
        cluster.add_agent("--device=gpu=g0", cpus=None)
        yield cluster


def test_every_task(cluster):
    assert names(task(DUMP, cpus=0.1)) == documented("Every task")


def test_batch_jobs_and_requests(cluster):
    printed = job(cluster, "--cores=1", "--gpus=1", "--ports=2", "--time=1h", "-t", "--", "env")
    job(cluster, "--array=0-0", "--out=out", "--err=err", "--", "env")
    printed += (cluster.directory / "out").read_text()
    assert names(printed) == documented("Every task", "On request", "Batch jobs")


def test_gangs(cluster):
    job(cluster, "--gang=2", "--launcher", "--cpus=0.1", "--out=gang", "--append", "--", "env")
    received = names((cluster.directory / "gang").read_text())
    assert received - documented("Every task", "Batch jobs") == documented("Gang jobs")


def test_slurm_scripts(cluster):
    received = set()
    for options in (
        "--array=0-0 --mem=64M -A batch -q batch -p batch",
        "-c1 --ntasks-per-node=1 --mem-per-cpu=64M -G1",
    ):
        (cluster.directory / "job.sh").write_text(f"#!/bin/sh\n#SBATCH -o slurm {options}\n{DUMP}\n")
        job(cluster, "--file=job.sh")
        received |= names((cluster.directory / "slurm").read_text())
    for options in (
        "--gpus-per-node=1 --cpus-per-gpu=1 --mem-per-gpu=256M",
        "-n1 --gpus-per-task=1",
        "-G1 --ntasks-per-gpu=1",
    ):
        job(cluster, "-oslurm", *options.split(), "--wrap=env; srun --mpi=none -m block env", via=SBATCH)
        received |= names((cluster.directory / "slurm").read_text())
    received |= names(job(cluster, "--slurm-names", "--", "env"))
    slurm = {name for name in received if name.startswith("SLURM")}
    assert {name.removeprefix("SLURM_") for name in slurm} == documented("Slurm scripts")
    assert {name for name in received - slurm if f"`{name}`" not in PAGE} <= {"PWD", "SHLVL", "_"}


def test_files(cluster):
    listing = 'ls -p "${METE_GRANT_FILE%/*}"'
    (cluster.directory / "list.sh").write_text(f"#!/bin/sh\n{listing} >files\n")
    job(cluster, "--gang=2", "--launcher", "--cpus=0.1", "--time=1h", "--file=list.sh")
    received = (cluster.directory / "files").read_text() + task(listing, cpus=0.1)
    job(cluster, "--wrap=srun sh list.sh", via=SBATCH)
    received += "\n" + (cluster.directory / "files").read_text()
    assert set(received.split()) == documented("Files")
    grant = json.loads(task('cat "$METE_GRANT_FILE"', cpus=0.1, ports=1))
    assert set(grant) == documented("The grant file")


def test_secure_clusters():
    with Cluster(secure=True, batch=True) as cluster:
        received = names(job(cluster, "--", "env"))
    of_job = {"METE_JOB", "METE_NODE_ADDRESS", "METE_EXPORT_ALL", *INHERITED, *DEFAULTS}
    assert received == documented("Every task", "Secure clusters") | of_job
