"""A job's own output says why it ended."""

import os
import pty
import re
import select

import pytest
import sites
from mete.testing import wait_until

SCRIPT = '[ "$SLURM_RESTART_COUNT" ] || srun sh -c "touch started; sleep 600"'


def wait_for_lines(site, job, cause):
    lines = [rf"error: \*\*\* {what} ON n\d CANCELLED AT \S+{cause} \*\*\*" for what in (f"JOB {job}", f"STEP {job}.0")]
    wait_until(lambda: all(re.search(it, site.read(f"slurm-{job}.out")) for it in lines), f"the lines with{cause}")


def test_a_requeue(site):
    job = site.submit(SCRIPT, "--open-mode=append")
    site.wait_for_file("started")
    site.run("scontrol", "requeue", job)
    wait_for_lines(site, job, " DUE TO JOB REQUEUE")


@pytest.mark.skipif(not sites.IS_ROOT, reason="simulated nodes need root")
def test_a_preemption():
    with sites.start_mete() as site:
        site.run("mete quota set gpu --guarantee cpu=6 --grace 5s --yes")
        job = site.submit(SCRIPT, "--open-mode=append", "-N3", "-c4")
        site.wait_for_file("started")
        site.submit("true", "-pgpu", "-wn3", "-c4")
        wait_for_lines(site, job, " DUE TO PREEMPTION")


@pytest.mark.parametrize(
    ("command", "cause"),
    [("scancel $SLURM_JOB_ID", ""), ("mete batch set $SLURM_JOB_ID --time 1s", " DUE TO TIME LIMIT")],
)
def test_a_terminal_is_told_when_the_grace_begins(mete, command, cause):
    ours, theirs = pty.openpty()
    seen = []

    def shows(pattern):
        if select.select([ours], [], [], 0)[0]:
            seen.append(os.read(ours, 4096).decode())
        return re.search(pattern, "".join(seen))

    with mete.spawn("srun", "--pty", "bash", "--norc", stdin=theirs, stdout=theirs, stderr=theirs) as srun:
        try:
            os.write(ours, f"{command}\n".encode())
            wait_until(lambda: shows(rf"CANCELLED AT .*{cause} \*\*\*\r"), "the line")
            os.write(ours, b"echo saved$((1 + 1)); exit\n")
            wait_until(lambda: shows("saved2"), "the shell to answer")
        finally:
            srun.kill()
    os.close(ours)
    os.close(theirs)
