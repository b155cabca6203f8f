"""Runs the `sh` blocks of the guide's pages, with values for their placeholders."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from pages import blocks

from mete.testing import Cluster, wait_until

pytestmark = pytest.mark.long

HISTORY_DIRECTORY = "/var/lib/mete/framework/batch"


class Page:
    """A page's blocks, each of which the test must take."""

    def __init__(self, cluster, name):
        self.cluster = cluster
        self.unread = [it.text for it in blocks(f"docs/{name}.md", "sh")]

    def __enter__(self):
        return self

    def __exit__(self, error, *_):
        assert error or not self.unread, "no test runs these blocks"

    def lines(self):
        """The commands of the next block."""
        return re.split(r"(?<!&&)\n", self.unread.pop(0).strip())

    def run(self, script, values=None):
        shell = self.start(script, values, stdout=subprocess.PIPE)
        printed, _ = shell.communicate()
        assert shell.returncode == 0, f"{shell.args}\n{printed}"
        return printed

    def run_next(self, values=None):
        return self.run("\n".join(self.lines()), values)

    def start(self, script, values=None, **options):
        """Bash replaces itself with a single command, so the result is that command's process."""
        if values:
            names = "|".join(map(re.escape, sorted(values, key=len, reverse=True)))
            script = re.sub(rf"(?<![\w-])(?:{names})(?![\w-])", lambda it: str(values[it[0]]), script)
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


@pytest.mark.parametrize("name", ["operate/batch", "operate/node-failures"])
def test_batch_framework_starts(name):
    with Cluster() as cluster, Page(cluster, name) as page:
        page.start(page.lines()[0], env={"METE_LISTEN": cluster._reserve_address()})
        wait_until(lambda: cluster.run("run", "true", check=False).returncode == 0, "a job")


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
