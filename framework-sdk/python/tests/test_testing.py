"""Temporary clusters: start, faults and clean-up."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from mete.testing import Cluster, CommandError, wait_until

# Starts a task that clears its environment, and prints the directory and its pid.
OWNER = """
from mete.testing import Cluster, wait_until
with Cluster(batch=True) as cluster:
    pid = cluster.directory / "pid"
    script = f"echo $$ > {pid}.new; mv {pid}.new {pid}; exec env -i sleep 600"
    cluster.run("submit", "--", "sh", "-c", script)
    wait_until(pid.exists)
    cluster.kill("n1")
    print(cluster.directory, int(pid.read_text()), flush=True)
    input()
"""


@pytest.mark.parametrize("killed", [False, True])
def test_leaves_nothing_behind(killed):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", OWNER], text=True, **pipes) as owner:
        directory, pid = owner.stdout.readline().split()
        assert os.path.exists(f"/proc/{pid}/cwd")
        cgroups = set(re.findall(r"/mete/(n1-\w+)", Path(f"/proc/{pid}/cgroup").read_text()))
        if killed:
            owner.kill()
            wait_until(lambda: not Path(directory).parent.exists())
        else:
            owner.communicate("\n")
            assert owner.returncode == 0
    assert not Path(directory).parent.exists()
    assert not os.path.exists(f"/proc/{pid}/cwd")
    assert not [path for path, _, _ in os.walk("/sys/fs/cgroup") if Path(path).name in cgroups]


@pytest.mark.long
@pytest.mark.parametrize("secure", [False, True])
def test_daemons_can_be_killed_and_restarted(secure):
    with Cluster(masters=3, batch=True, roles=["ml"], secure=secure) as cluster:
        old = cluster.kill_leader()
        assert cluster.leader() != old
        for name in (old, "n1", "batch"):
            cluster.restart(name)
        cluster.run("run", "--role=ml", "--", "touch", cluster.directory / "ran")
        assert (cluster.directory / "ran").exists()


def test_reports_mistakes():
    with pytest.raises(RuntimeError, match=r"(?s)m1 exited.*silense"):
        Cluster(settings={"liveness.silense": "1s"})
    with Cluster(agents=0, fake=2, fake_size="cpu=3,mem=1GiB") as cluster:
        assert len(cluster.json("node", "list")) == 2
        with pytest.raises(CommandError, match="NOT_FOUND"):
            cluster.run("node", "show", "n9")
        with pytest.raises(ValueError, match="simulated agents"):
            cluster.kill_leader()


def test_tasks_share_tmp():
    with Cluster(batch=True) as cluster, tempfile.TemporaryDirectory(dir="/tmp") as directory:
        mark = Path(directory, "mark")
        cluster.run("run", "--", "touch", mark)
        assert mark.exists()
