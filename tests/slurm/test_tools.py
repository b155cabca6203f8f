"""Workflow tools run jobs, report a failure and cancel a job through their own Slurm backends."""

import shutil
import signal
import tempfile
from pathlib import Path

import pytest
from mete.testing import wait_until

pytestmark = pytest.mark.long

WORKFLOWS = Path(__file__).resolve().parent / "tools"
TIMEOUT = 600


def installed(name):
    path = WORKFLOWS.parents[2] / "target/tools" / name
    if not path.exists():
        pytest.skip(f"{name} needs `cargo xtask setup --long`")
    return path.resolve()


@pytest.fixture
def user(mete):
    """A site with the workflows in its directory, which is also the home, and the tools on `PATH`.

    Never the private Slurm: Snakemake unsets `SLURM_CONF`, so `srun` would look for another cluster.
    """
    shutil.copytree(WORKFLOWS, mete.directory, dirs_exist_ok=True)
    mete.env |= {"HOME": str(mete.directory), "PATH": f"{installed('workflows')}/bin:{mete.env['PATH']}"}
    # Cancelled workers leave temporary files. Some are sockets, so the path must be short.
    with tempfile.TemporaryDirectory() as temporary:
        mete.env["TMPDIR"] = temporary
        yield mete


def assert_states(site, **expected):
    """The states in which this test's jobs end, by a word in their name or comment."""

    def ended_jobs():
        rows = site.out("squeue", "-h", "-t", "all", "-o", "%T|%j %k|%Z").splitlines()
        jobs = [row.split("|")[:2] for row in rows if str(site.directory) in row]
        return not any(state in ("PENDING", "RUNNING", "COMPLETING") for state, _ in jobs) and jobs

    jobs = wait_until(ended_jobs, "all jobs to end")
    for word, state in {"fails": "FAILED", "cancelled": "CANCELLED", **expected}.items():
        assert {it for it, name in jobs if word in name} == {state}, jobs


def test_dask_jobqueue(user):
    user.run("python with_dask.py", timeout=TIMEOUT)
    assert_states(user)


def test_submitit(user):
    user.run("python with_submitit.py", timeout=TIMEOUT)
    assert_states(user, works="COMPLETED")


def test_parsl(user):
    user.run("python with_parsl.py", timeout=TIMEOUT)
    assert_states(user)


def test_snakemake(user):
    snakemake = "exec snakemake --executor slurm --jobs 4 --slurm-init-seconds-before-status-checks 2"
    ran = user.run(f"{snakemake} --keep-going works fails", check=False, timeout=TIMEOUT)
    assert ran.returncode == 1 and "SLURM status is: 'FAILED'" in ran.stderr, ran.stderr
    assert "Error in rule works" not in ran.stderr and "Error in rule square" not in ran.stderr, ran.stderr
    assert user.read("result") == "4\n9\n"

    # A background process may have inherited an ignored SIGINT.
    with user.spawn("env", "--default-signal=INT", "bash", "-c", f"{snakemake} cancelled") as running:
        try:
            wait_until((user.directory / "started").exists, "the job to start", timeout=TIMEOUT)
            running.send_signal(signal.SIGINT)
            running.wait(TIMEOUT)
        finally:
            running.kill()
    assert_states(user, works="COMPLETED", square="COMPLETED")


def test_nextflow(user):
    opens = [f"--add-opens=java.base/java.{it}=ALL-UNNAMED" for it in ("lang", "io", "nio.file.spi", "util")]
    java = installed("java") / "bin/java"
    nextflow = [java, *opens, "-XX:TieredStopAtLevel=1", "-cp", f"{installed('nextflow')}/*", "nextflow.cli.Launcher"]
    env = {"NXF_OFFLINE": "true", "NXF_DISABLE_CHECK_LATEST": "true", "NXF_HOME": str(user.directory / "nxf")}
    ran = user.run(*nextflow, "run", "main.nf", "-process.executor=slurm", env=env, check=False, timeout=TIMEOUT)
    assert "`fails` terminated with an error exit status (3)" in ran.stdout, ran.stdout + ran.stderr
    assert user.read("result") == "13\n"
    assert "queue status cannot be fetched" not in user.read(".nextflow.log")
    assert_states(user, square="COMPLETED")
