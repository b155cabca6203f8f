"""Tools that poll the status commands keep track of their jobs, also while the batch framework is down."""

import re
import shutil
import subprocess
import tempfile
from contextlib import contextmanager

import pytest
from mete.testing import wait_until
from test_tools import TIMEOUT, WORKFLOWS, installed

pytestmark = pytest.mark.long

RECORD, UNIT = "\x1e", "\x1f"


@pytest.fixture
def user(mete):
    """A site with the scripts in its directory, which is also the home, and the tools on `PATH`."""
    shutil.copytree(WORKFLOWS, mete.directory, dirs_exist_ok=True)
    mete.env |= {"HOME": str(mete.directory), "PATH": f"{installed('clients')}/bin:{mete.env['PATH']}"}
    with tempfile.TemporaryDirectory() as temporary:
        mete.env["TMPDIR"] = temporary
        yield mete


@contextmanager
def outage(site):
    site.cluster.kill("batch")
    try:
        yield
    finally:
        site.cluster.restart("batch")


@pytest.mark.parametrize("tool", ["batchspawner", "aiida", "torchx"])
def test_script(user, tool):
    """Runs a script, and kills or restarts the batch framework when its `harness` asks."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    output = []
    with user.spawn("timeout", TIMEOUT, "python", f"with_{tool}.py", **pipes) as script:
        for line in script.stdout:
            output.append(line)
            if line.startswith("harness: "):
                getattr(user.cluster, line.split()[1])("batch")
                print(file=script.stdin, flush=True)
    assert script.returncode == 0 and "harness: restart\n" in output, "".join(output)


def test_toil(user):
    line = "exec python with_toil.py store --batchSystem slurm --retryCount 0 --logDebug 2>log"
    with user.spawn(line) as toil:
        try:
            wait_until(lambda: (user.directory / "started").exists() or toil.poll(), "a job", timeout=TIMEOUT)
            with outage(user):
                (user.directory / "go").touch()
                wait_until(lambda: "Unable to contact slurm controller" in user.read("log"), "a failed poll")
            assert toil.wait(TIMEOUT) == 0, user.read("log")[-5000:]
        finally:
            toil.kill()
    assert user.read("result") == "49"
    assert not re.search("Could not (parse|retrieve|read)", user.read("log"))


def test_reportseff(user):
    work = "import time; held = b'x' * (80 << 20)\nwhile time.process_time() < 2: pass"
    user.write("work.py", work)
    job = user.submit("srun python3 work.py; true", "-N2", "--mem=200M", "-t1")
    failed = user.submit("exit 3")
    assert (user.wait(job), user.wait(failed)) == ("COMPLETED", "FAILED")
    line = f"reportseff --parsable --format JobID,State,CPUEff,MemEff,TimeEff {job} {failed}"
    with outage(user):
        assert user.run(line, check=False).returncode != 0
    first, second = (it.split("|") for it in user.out(line).splitlines()[1:])
    assert (first[:2], second[:2]) == ([job, "COMPLETED"], [failed, "FAILED"])
    cpu, memory, time = map(float, first[2:])
    # The elapsed time is in whole seconds.
    assert 0 < cpu <= 125 and 40 <= memory <= 60 and time > 0, first
    assert job in user.out("reportseff --user root")


class OnDemand:
    """The command lines of the Slurm adapter of Open OnDemand's ood_core, and how it splits their output."""

    JOB_LETTERS = "aABcCdDeEfFgGhHiIjJkKlLmMnNoOqPQrStTuUvVwWxXyYzZb"
    HISTORY = (
        "User,Group,JobId,JobName,Elapsed,ReqMem,AllocCPUS,ReqCPUS,Timelimit,State,TotalCPU,MaxRSS,Partition,"
        "Submit,Start,End,ReqTRES"
    )

    def __init__(self, site):
        self.site = site

    def call(self, *command, **options):
        return self.site.out(*command, **options)

    def submit(self, script, *options):
        return self.call("sbatch", *options, "--export", "NONE", "--parsable", input=script).split(";")[0]

    def job(self, job):
        columns = RECORD + UNIT.join(f"%{it}" for it in self.JOB_LETTERS)
        text = self.call("squeue", "--all", "--states=all", "--noconvert", "-o", columns, "-j", job, "-M", "mete")
        [line] = text.split(RECORD)[2:]
        return dict(zip(self.JOB_LETTERS, line.removesuffix("\n").split(UNIT), strict=True))

    def history(self, job):
        text = self.call("sacct", "-P", "--delimiter", UNIT, "-n", "--units", "G", "-o", self.HISTORY, "-j", job)
        return [dict(zip(self.HISTORY.split(","), it.split(UNIT), strict=True)) for it in text.split("\n") if it]


def test_open_ondemand_jobs(site):
    adapter = OnDemand(site)
    job = adapter.submit("#!/bin/bash\nsleep 600\n", "-H", "-J", "sys/dashboard", "-A", "batch", "-t", "01:00:00")
    held = adapter.job(job)
    assert [held[it] for it in "Atrjgl"] == [job, "PD", "JobHeldUser", "sys/dashboard", "root", "1:00:00"]
    adapter.call("scontrol", "release", job, "-M", "mete")
    wait_until(lambda: adapter.job(job)["t"] == "R", "the job to run")
    if site.cluster:
        with outage(site), pytest.raises(subprocess.CalledProcessError) as failure:
            adapter.job(job)
        # The adapter calls a job completed after this text, and reports any other error.
        assert "Invalid job id specified" not in failure.value.stderr
    running = adapter.job(job)
    assert running["t"] == "R" and running["N"] == running["B"] in ("n1", "n2", "n3")
    adapter.call("scancel", job, "-M", "mete")

    def history():
        return [(it["State"][:9], it["Group"], it["Timelimit"]) for it in adapter.history(job)]

    wait_until(lambda: history() == [("CANCELLED", "root", "01:00:00"), ("CANCELLED", "", "")], "the history")


def test_open_ondemand_cluster(site):
    call = OnDemand(site).call
    wait_until(lambda: call("sinfo", "-aho %A/%D/%C").strip() == "0/3/3/0/12/0/12", "idle nodes")
    gpus = {tuple(it.split()[:2]) for it in call("sinfo", "-ahNO ,nodehost,gres:20,gresused:20").splitlines()}
    assert gpus == {(it, "gpu:a100:2") for it in ("n1", "n2", "n3")}
    nodes = call("sinfo", "-ho", RECORD + UNIT.join(["%c", "%n", "%f"])).split(RECORD)[1:]
    assert [it.split(UNIT)[:2] for it in nodes] == [["4", "n1"], ["4", "n2"], ["4", "n3"]]
    words = ["-nP", "show", "users", "withassoc", "format=account,cluster,partition,qos", "where", "user=root"]
    accounts = {tuple(it.split("|")[:3]) for it in call("sacctmgr", *words, "cluster=mete").splitlines()}
    assert accounts >= {("batch", "mete", ""), ("gpu", "mete", "")}
    lines = call("scontrol", "show", "part", "-o").splitlines()
    queues = [dict(re.fullmatch(r"(\w+)=(.+)", word).groups() for word in it.split()) for it in lines]
    assert [(it["PartitionName"], it["AllowAccounts"]) for it in queues] == [("batch", "ALL"), ("gpu", "ALL")]
