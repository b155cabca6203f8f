"""The agent's settings for what jobs see, on `mete dev`."""

import json
import os
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest
import sites
from mete.testing._cluster import find_binary

pytestmark = pytest.mark.skipif(not sites.IS_ROOT, reason="namespaces need root")

NATIVE = '"$METE" run --cpus 0.1 --'
SLURM = '"$METE" slurm srun'
PROBES = {
    "pids": "readlink /proc/self/ns/pid",
    "ipc": "readlink /proc/self/ns/ipc",
    "tmp": "stat -c %d:%i /tmp",
    "shm": "stat -c %d:%i /dev/shm",
}
NO_NEW_PRIVS = "awk '/NoNewPrivs/ { print $2 }' /proc/self/status"


@contextmanager
def dev(directory, **settings):
    binary = str(find_binary(None))
    env = {"PATH": os.environ["PATH"], "USER": "root", "METE": binary, "METE_CONFIG": f"{directory}/config.toml"}
    site = sites.Site("mete", env, directory)
    variables = {f"METE_TASKS__{key.upper()}": it for key, it in {"containers": "off", **settings}.items()}
    command = (binary, "dev", "--headless", "--ready-json", "--listen=127.0.0.1:0")
    with site.spawn(*command, env=variables | {"TMPDIR": str(directory)}, stdout=subprocess.PIPE) as daemon:
        try:
            site.env["METE_MASTER"] = json.loads(daemon.stdout.readline())["masters"][0]
            yield site
        finally:
            daemon.terminate()


def private(site, via):
    site.write("probe", "\n".join(["#!/bin/sh", *PROBES.values()]))
    rows = zip(PROBES, site.out("./probe").split(), site.out(f"{via} ./probe").split(), strict=True)
    return {name for name, host, task in rows if host != task}


def test_defaults(tmp_path):
    with dev(tmp_path) as site:
        # A reused shim alternates between runs with and without namespaces.
        for _ in range(3):
            assert (private(site, NATIVE), private(site, SLURM)) == (set(PROBES), set())
        assert site.out(f"{NATIVE} {NO_NEW_PRIVS}") == "0"
        assert site.out(f"USER=guest {NATIVE} {NO_NEW_PRIVS}") == "1"


def test_dev_serves_all_roles(tmp_path):
    with dev(tmp_path) as site:
        site.run('"$METE" quota set lab')
        for role in ("dev", "lab"):
            assert site.out(f'"$METE" run --cpus 0.1 --role {role} -- printenv METE_ROLE') == role


def test_changed_settings(tmp_path):
    settings = {"tmp_output": "false", "ensure_tmpdir": "false", "setuid": "always"}
    with dev(tmp_path, private="tmp", slurm_private="pids,shm", **settings) as site:
        assert (private(site, NATIVE), private(site, SLURM)) == ({"tmp"}, {"pids", "ipc", "shm"})
        assert site.out(f"USER=guest {NATIVE} {NO_NEW_PRIVS}") == "0"
        assert "TMPDIR" not in site.out(f"{NATIVE} env")
        with tempfile.NamedTemporaryFile(dir="/tmp") as file:
            result = site.run(f'"$METE" run --cpus 0.1 --out {file.name} -- echo x', check=False)
            assert "private to the task" in result.stderr
            assert not Path(file.name).read_text()
