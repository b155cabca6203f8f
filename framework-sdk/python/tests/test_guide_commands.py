"""Runs the guide's `sh` blocks that need only a cluster on loopback, with values for their placeholders."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import guide
import pytest
from pages import ROOT

from mete.testing import Cluster, wait_until

pytestmark = pytest.mark.long

HISTORY_DIRECTORY = "/var/lib/mete/framework/batch"


class Page(guide.Page):
    """Runs its commands as a client of `cluster`."""

    def __init__(self, cluster, name):
        super().__init__(name)
        self.cluster = cluster

    def run(self, script, values=None):
        shell = self.start(script, values, stdout=subprocess.PIPE)
        printed, _ = shell.communicate()
        assert shell.returncode == 0, f"{shell.args}\n{printed}"
        return printed

    def run_next(self, values=None):
        return self.run(self.script(), values)

    def start(self, script, values=None, **options):
        """Bash replaces itself with a single command, so the result is that command's process."""
        script = guide.fill(script, values)
        where = {"cwd": self.cluster.directory, "stdin": subprocess.DEVNULL}
        return self.cluster.spawn("bash", "-eo", "pipefail", "-c", script, **where, **options)


def stop(*daemons):
    for daemon in daemons:
        daemon.terminate()
        daemon.wait()


def wait_for_voters(cluster, address, expected):
    def has_them():
        status = cluster.run("-ojson", "admin", "raft", "status", f"--master={address}", check=False)
        masters = [] if status.returncode else json.loads(status.stdout)["items"]
        return [it["name"] for it in masters if it["voter"]] == expected

    wait_until(has_them, f"the voters {expected}")


def test_masters_are_added_and_replaced():
    with Cluster(agents=0) as host, Page(host, "operate/masters") as page:
        addresses = {name: host._reserve_address() for name in "ABCD"}
        host.variables["METE_MASTER"] = first = addresses["A"]

        *inits, start = page.lines()
        printed = page.run(inits[0], addresses | {"DIR": "A"})
        values = addresses | {"ID": re.search(r"[0-9a-f-]{36}", printed)[0]}
        for name, init in zip("BC", inits[1:], strict=True):
            page.run(init, values | {"DIR": name})
        masters = {name: page.start(start, {"DIR": name, "A": addresses[name]}) for name in "ABC"}
        wait_for_voters(host, first, ["m1", "m2", "m3"])

        init, start, remove = page.lines()
        page.run(init, values | {"DIR": "D"})
        page.start(start, values | {"DIR": "D"})
        wait_for_voters(host, first, ["m1", "m2", "m3", "m4"])
        page.run(f"{remove} --yes")
        wait_for_voters(host, first, ["m1", "m2", "m3"])

        stop(masters["C"])
        init, start = page.lines()
        page.run(init, values)
        page.start(start, values)
        wait_for_voters(host, first, ["m1", "m2", "m5"])


def test_backup_is_restored_and_rehearsed():
    with Cluster(batch=True) as cluster, Page(cluster, "operate/backup") as page:
        job = cluster.run("submit", "sleep", "600").stdout.strip()
        cluster.run("wait", job, "--for=running")
        cluster.run("admin", "snapshot", "save", "FILE")
        cluster.kill("m1")

        restore, start = page.lines()
        page.run(restore)
        page.start(start, {"A": cluster.address})
        wait_until(lambda: "RUNNING" in cluster.run("ps", check=False).stdout, "the job")

        values = {"EMPTY": "rehearsal", "127.0.0.1:7500": cluster._reserve_address()}
        restore, start, tasks = page.lines()
        page.run(restore, values)
        page.start(start, values)
        wait_for_voters(cluster, values["127.0.0.1:7500"], ["m2"])
        assert job in page.run(tasks, values)


def test_access_is_granted_and_the_ca_rotated():
    with Cluster(masters=3, secure=True, roles=["ml/vision"]) as cluster, Page(cluster, "operate/security") as page:
        page.run_next()
        assert "ml-leads" in cluster.run("access", "list").stdout
        remove, rotate, save = page.lines()
        page.run(f"{remove} --yes")
        page.run(rotate.replace("rotate-ca", "rotate-ca --yes"))
        page.run(save)
        assert (cluster.directory / "FILE.ca-key").exists()


def test_node_is_inspected_and_drained():
    size = "cpu=16,mem=64GiB,gpu/a100=2"
    with Cluster(agents=0, fake=2, fake_size=size) as cluster, Page(cluster, "operate/nodes") as page:
        first, second = (it["name"] for it in cluster.json("node", "list"))
        assert page.run_next({"n7": first, "ssh": "echo"}).endswith("reboot\n")
        page.run_next({"n7": second})
        *once, repeated = page.lines()
        page.run("\n".join(once), {"ROLE": "batch"})
        assert page.start(repeated, stdout=subprocess.PIPE, stderr=subprocess.STDOUT).stdout.readline()


def test_agent_is_configured_and_checked():
    with Cluster() as cluster:
        with Page(cluster, "operate/isolation") as page:
            page.run_next({"n7": "n1"})
        with Page(cluster, "operate/settings") as page:
            page.run_next({"/etc/mete/agent.toml": "agent.toml"})
            flags = f"--name=own --share=1,1GiB --listen={cluster._reserve_address()} --state-dir=state --run-dir=run"
            agent = page.start(f"{page.lines()[0]} {flags} --containers=off --gpus=off")
            wait_until(lambda: "rack=r3" in cluster.run("node", "show", "own", check=False).stdout, "its labels")
            stop(agent)


def assert_starts_batch(page):
    page.start(page.script(), env={"METE_LISTEN": page.cluster._reserve_address()})
    wait_until(lambda: page.cluster.run("run", "true", check=False).returncode == 0, "a job")


def test_batch_framework_starts():
    with Cluster() as cluster, Page(cluster, "operate/batch") as page:
        assert_starts_batch(page)


def test_batch_framework_starts_with_settings_for_node_failures():
    with Cluster() as cluster, Page(cluster, "operate/node-failures") as page:
        assert_starts_batch(page)


def test_task_sees_its_deadline_and_an_eviction():
    with Cluster(batch=True) as cluster, Page(cluster, "develop/task-environment") as page:
        for name, text in {"step": "test ! -e saved", "checkpoint": "cp $METE_RECLAIM_FILE saved"}.items():
            (cluster.directory / name).write_text(f"#!/bin/sh\n{text}\n")
            (cluster.directory / name).chmod(0o755)
        job = cluster.spawn(
            "mete", "run", "--time=10m", "sh", "-c", page.script(), cwd=cluster.directory, stdout=subprocess.PIPE
        )
        assert 500 < int(job.stdout.readline().removesuffix(" s left\n")) <= 600
        cluster.run("node", "drain", "n1", "--deadline=5m", "--yes")
        job.communicate()
        assert (cluster.directory / "saved").read_text().split()[1] == "DRAIN"


def test_slurms_policy_is_imported_and_opened():
    with Cluster(secure=True, batch=True) as cluster, Page(cluster, "operate/moving-from-slurm") as page:
        shutil.copytree(ROOT / "docs/trial", cluster.directory, dirs_exist_ok=True)
        page.run_next({"/etc/slurm/slurm.conf": "slurm.conf", "config.txt": "sacct.txt"})
        cluster.run("policy", "apply", "-f", "policy.toml", "--yes")
        report = (cluster.directory / "policy.toml").read_text()
        role = re.search(r"--everyone --role (\w+)", report)[1]
        (grant,) = page.lines({"science": role})
        assert grant in report
        assert role not in cluster.run("access", "list").stdout
        page.run(grant)
        assert role in cluster.run("access", "list").stdout


def test_service_starts():
    with Cluster(roles=["service"]) as cluster, Page(cluster, "services") as page:
        page.start(page.lines()[0], {"/opt/db/server": "sleep 600"})
        wait_until(lambda: "running" in cluster.run("task", "list").stdout, "a replica")


def test_gangs_fit_simulated_nodes():
    with Cluster(agents=0, fake=4, fake_size="cpu=64,mem=512GiB,gpu/a100=8") as cluster, Page(cluster, "gangs") as page:
        while page.unread:
            cluster.run("wait", page.run_next().strip())


def test_history_is_replayed():
    with Cluster(agents=0, fake=1) as cluster, Page(cluster, "replay") as page:
        cluster.run("submit", "--wait", "sleep", "1")
        wait_until(lambda: cluster.run("replay", "--history=30d", check=False).returncode == 0, "the history")
        assert "ALTERNATIVE" in page.run_next()
        assert (cluster.directory / "report.html").exists()


@pytest.fixture
def postgres_server(tmp_path):
    """Debian's own tool for a temporary server, and the variables that point clients at it."""
    if os.geteuid() != 0 or not all(map(shutil.which, ["pg_virtualenv", "sqlite3"])):
        pytest.skip("needs root, PostgreSQL and sqlite3")
    command = ["pg_virtualenv", "-t", "sh", "-c", "env | grep ^PG; echo ready; read end"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        lines = iter(server.stdout.readline, "ready\n")
        yield dict(line.strip().split("=", 1) for line in lines if "=" in line)
        server.communicate("\n")


def test_history_is_moved_saved_and_pruned(postgres_server):
    with Cluster(batch=True) as cluster, Page(cluster, "operate/history") as page:
        cluster.variables |= {it: postgres_server[it] for it in ("PGHOST", "PGPORT", "PGUSER", "PGPASSWORD")}
        (database,) = Path(cluster.env["XDG_STATE_HOME"]).rglob("history.db")
        password, port = postgres_server["PGPASSWORD"], postgres_server["PGPORT"]
        cluster.variables["URL"] = url = f"postgresql://mete:{password}@localhost:{port}/mete"
        values = {
            HISTORY_DIRECTORY: database.parent,
            "postgresql://mete@db.example/mete": url,
            "FILE": cluster.directory / "sqlite",
            "mete-batch": "root",
        }
        count = "'SELECT COUNT(*) FROM jobs'"
        cluster.run("run", "true")
        wait_until(lambda: page.run(f"sqlite3 -cmd '.timeout 60000' {database} {count}") == "1\n", "the job's record")
        cluster.kill("batch")

        # Without a terminal, createuser reads the password from its input.
        create_user, create_database = page.lines()
        page.run(f"printf '%s\\n' {password} {password} | setsid {create_user}")
        page.run(create_database)
        page.run_next(values)

        *save_sqlite, save_postgres = page.lines()
        page.run("\n".join(save_sqlite), values)
        page.run(save_postgres)
        database.write_text("damaged")
        page.run(f"psql {url} -c 'DROP TABLE jobs CASCADE'")
        page.run_next(values)
        page.run_next()
        page.run_next(values)
        assert page.run(f"sqlite3 {database} {count}; psql -At {url} -c {count}") == "1\n1\n"
