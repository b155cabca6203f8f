"""Finding the cluster and the credentials, in a secure cluster."""

import os
import subprocess
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from recorder import Recorder, running, small

import mete
from mete._connection import Connection
from mete.access.v1 import access_pb2
from mete.testing import Cluster, wait_until

DAY = 86_400


@pytest.fixture(scope="module")
def cluster():
    with Cluster(secure=True) as cluster:
        yield cluster


def identity(connection):
    return connection.call(access_pb2.WhoAmIRequest(), access_pb2.WhoAmIResponse).rights.identity


def advance_clock(monkeypatch, seconds):
    clock = SimpleNamespace(time=lambda: time.time() + seconds, strptime=time.strptime)
    monkeypatch.setattr("mete._credentials.time", clock)


def test_precedence_of_addresses(monkeypatch):
    contexts = 'current = "a"\ncontexts.a.masters = ["a:1"]\ncontexts.b.masters = ["b:1"]'
    Path(os.environ["METE_CONFIG"]).write_text(contexts)
    assert Connection().masters == ["a:1"]
    monkeypatch.setenv("METE_MASTER", "c:1, d:1")
    assert Connection().masters == ["c:1", "d:1"]
    monkeypatch.setenv("METE_CONTEXT", "b")
    assert Connection().masters == ["b:1"]
    assert Connection("e:1").masters == ["e:1"]
    with pytest.raises(mete.MeteError, match="has: a, b"):
        Connection(context="z")


def test_framework_runs_and_reads_logs_across_a_renewal(cluster, monkeypatch):
    certificate = cluster.credentials / "security/cert.pem"
    before = certificate.read_text()
    recorder = Recorder(mete.Task("t", ["echo", "hi"]))
    with running(recorder) as session:
        assert certificate.read_text() == before
        advance_clock(monkeypatch, 20 * DAY)
        session.want("c", small())
        assert list(session.logs(recorder.reached("finished")[0].run)) == ["hi"]
    assert certificate.read_text() != before and certificate.stat().st_mode & 0o777 == 0o600
    cluster.run("node", "list")


def test_close_disconnects_after_a_renewal(cluster, monkeypatch):
    with running(Recorder(), ephemeral=True) as session:
        advance_clock(monkeypatch, 20 * DAY)
        session.store["key"] = "sent on a new channel"
        session.close()
    wait_until(lambda: not any(it.is_alive() for it in session._link.threads), "the threads' end")


def test_logs_in_at_the_hosts_socket_and_again_later(cluster, monkeypatch):
    monkeypatch.delenv("METE_CREDENTIALS")
    assert not Connection("127.0.0.1:1").secure
    monkeypatch.delenv("METE_MASTER")
    with closing(Connection()) as connection:
        assert connection.masters == cluster.masters
        user, channel = identity(connection), connection.at(cluster.address).channel
        advance_clock(monkeypatch, DAY / 3)
        assert identity(connection) == user != "user:tester"
        assert connection.at(cluster.address).channel is not channel


def test_finds_what_join_stored(cluster, monkeypatch):
    cluster.run("join", cluster.run("token", "create", "-q", "user", "--name", "ada").stdout.strip())
    monkeypatch.delenv("METE_CREDENTIALS")
    with closing(Connection()) as connection:
        assert identity(connection) == "user:ada"


def test_missing_credentials_are_an_error(cluster, monkeypatch, tmp_path):
    with pytest.raises(mete.DeniedError, match="ca.pem"):
        mete.start(Recorder(), name="a", role="dev", credentials=tmp_path)
    monkeypatch.delenv("METE_CREDENTIALS")
    monkeypatch.setenv("METE_SOCKET_DIR", str(tmp_path))
    with pytest.raises(mete.DeniedError):
        mete.start(Recorder(), name="a", role="dev")


@pytest.mark.long
def test_follows_ca_rotations(monkeypatch):
    with Cluster(secure=True, agents=0) as cluster:
        authority = cluster.credentials / "security/ca.pem"
        old = authority.read_text()
        monkeypatch.setenv("METE_SOCKET_DIR", cluster.variables["METE_SOCKET_DIR"])
        with closing(Connection()) as local:
            user = identity(local)
            for _ in range(2):
                subprocess.run([cluster.binary, "access", "rotate-ca", "--yes"], check=True)
            advance_clock(monkeypatch, 60)
            local.at(cluster.address).reset()
            assert identity(local) == user
        monkeypatch.setenv("METE_CREDENTIALS", str(cluster.credentials))
        for days in (0, 20):
            assert authority.read_text() == old
            advance_clock(monkeypatch, days * DAY)
            with closing(Connection()) as member:
                assert identity(member) == "user:tester"
        assert authority.read_text() != old
