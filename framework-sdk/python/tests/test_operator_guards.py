"""What keeps an operator's slip, or a master's absence, from going unnoticed."""

import os
import signal
import subprocess

import pytest
from recorder import Recorder, running

import mete
from mete.admin import Admin
from mete.admin.v1 import admin_pb2
from mete.testing import Cluster, wait_until


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        yield cluster


def test_removal_needs_the_full_name(cluster):
    with running(Recorder(), name="webshop"), Admin() as admin:
        refused = cluster.run("framework", "rm", "web", "--yes", check=False)
        assert (refused.returncode, "AMBIGUOUS" in refused.stderr) == (2, True)
        with pytest.raises(mete.MeteError, match="webshop"):
            admin.remove_framework("web")
        with pytest.raises(mete.MeteError, match="full name"):
            admin.call(admin_pb2.RemoveFrameworkRequest(framework="web"), admin_pb2.RemoveFrameworkResponse)
        assert admin.framework("webshop").state == "connected"


def test_drain_without_a_deadline_evicts_nothing(cluster):
    with Admin() as admin:
        for within_ms, at_once in [(0, False), (1, True), (60_000, False)]:
            request = admin_pb2.DrainNodeRequest(node="n1", within_ms=within_ms, dry_run=True)
            assert admin.call(request, admin_pb2.DrainNodeResponse).evicts_at_once == at_once


def test_new_role_lists_its_settings(cluster):
    file = cluster.directory / "guests.toml"
    file.write_text('[roles.guests]\nmax_band = "system"\ntier = 5\ngrace = "0s"\n')
    outputs = [cluster.run("quota", it, "-f", file).stdout for it in ("plan", "apply")]
    for output in [*outputs, cluster.run("quota", "history", "guests").stdout]:
        assert [it for it in ("-> system", "tier 0 -> 5", "grace 30s -> 0s") if it not in output] == [], output


@pytest.mark.parametrize(("change", "drift"), [("dev --limit cpu=9", "roles.dev.limit"), ("extra", "roles.extra")])
def test_export_detects_drift(cluster, change, drift):
    file = cluster.directory / "export.toml"
    file.write_text(cluster.run("quota", "export").stdout)
    assert cluster.run("quota", "plan", "-f", file, "--check").stderr == ""
    cluster.run("quota", "set", *change.split())
    checked = cluster.run("quota", "plan", "-f", file, "--check", check=False)
    assert (checked.returncode, drift in checked.stderr) == (10, True)


def test_join_spares_another_members_directory():
    with Cluster(secure=True) as cluster:

        def join(name, directory):
            token = cluster.run("token", "create", "-q", "agent").stdout.strip()
            return cluster.run("join", token, "--name", name, "--state-dir", directory, check=False)

        assert "credentials of 'n1'" in join("other", cluster._state / "n1/state").stderr
        assert join("first", "shared").returncode == 0
        assert "credentials of 'first'" in join("second", "shared").stderr
        assert join("first", "shared").returncode == 0


def test_context_learns_the_other_masters():
    with Cluster(masters=3, agents=0) as cluster:
        env = {name: it for name, it in cluster.env.items() if name != "METE_MASTER"}
        for line in (f"context set one --master {cluster.masters[0]}", "context use one", "quota tree"):
            subprocess.run([cluster.binary, *line.split()], env=env, check=True)
        cluster.kill("m1")
        subprocess.run([cluster.binary, "quota", "tree"], env=env, check=True)
        assert cluster.run("quota", "tree", "--master", cluster.masters[0], check=False).returncode == 4


def test_status_without_a_leader_says_what_it_knows():
    with Cluster(masters=3, agents=0, batch=True) as cluster:
        cluster.kill("m1")
        os.kill(cluster._daemons["m2"].pid, signal.SIGSTOP)

        def is_complete():
            errors = cluster.run("status", "--check", check=False).stderr
            return all(it in errors for it in ("m1 at", "m2 at", "not checked"))

        wait_until(is_complete, "all problems")
