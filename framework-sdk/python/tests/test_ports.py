"""Network ports, with tasks that bind them."""

import socket
import sys

import pytest

from mete.testing import Cluster, wait_until

# Binds every port, writes them to a file and holds them.
HOLD = """
import os, signal, socket
held = [socket.create_server(("127.0.0.1", int(p))) for p in os.environ["METE_PORTS"].split(",")]
with open("held", "a") as file:
    print(os.environ["METE_PORTS"], file=file)
signal.pause()
"""

RENDEZVOUS = """
import os, socket, time
env = os.environ
assert env["METE_PORTS"].split(",")[int(env["METE_RANK"])] == env["METE_PORT"]
own, second = (socket.create_server(("127.0.0.1", int(env[f"METE_PORT_{i}"]))) for i in (0, 1))
while socket.socket().connect_ex(("127.0.0.1", int(env["METE_MASTER_PORT"]))):
    time.sleep(0.05)
if env["METE_RANK"] == "0":
    for _ in range(int(env["METE_SIZE"])):
        own.accept()
"""


@pytest.fixture
def cluster(request):
    with Cluster(batch=True, **getattr(request, "param", {})) as cluster:
        (cluster.directory / "held").touch()
        yield cluster


def offered(cluster, node="n1"):
    text = cluster.json("node", "show", node)[0]["total"]["ports"]
    ranges = [part.split("-") for part in text.split(",") if part]
    return [port for ends in ranges for port in range(int(ends[0]), int(ends[-1]) + 1)]


def hold(cluster, *flags):
    command = ("--", sys.executable, "-c", HOLD)
    return cluster.run("submit", "--cpus=0.1", *flags, *command).stdout.strip()


def held(cluster, tasks):
    """The ports of each task, once that many have bound theirs."""
    file = cluster.directory / "held"
    wait_until(lambda: len(file.read_text().split()) == tasks, f"{tasks} tasks to bind")
    return [[int(port) for port in line.split(",")] for line in file.read_text().split()]


def await_reason(cluster, job, *words):
    def matches():
        text = cluster.run("why", "claim", f"batch/{job}", "--nodes", check=False).stdout
        return all(word in text for word in words)

    wait_until(matches, f"mete why to say {words}")


def test_jobs_get_ports_that_they_can_bind(cluster):
    ports = wait_until(lambda: offered(cluster), "the node's ports")
    fixed, highest = ports[0], ports[-1]
    with socket.create_server(("127.0.0.1", highest)):
        first = hold(cluster, "--ports=1", f"--fixed-ports={fixed}")
        assert held(cluster, 1) == [[fixed, ports[-2]]]
        assert highest not in offered(cluster)

    (cluster.directory / "job.toml").write_text(f"[task]\nfixed_ports = [{fixed}]\n")
    await_reason(cluster, hold(cluster, "-f", "job.toml"), "PORTS_SHORT", f"port {fixed}")
    await_reason(cluster, hold(cluster, "--fixed-ports=80"), "INFEASIBLE", "port 80")
    cluster.run("batch", "cancel", first)
    assert held(cluster, 2)[1] == [fixed]
    assert "1 to 1024" in cluster.run("submit", "--ports=2000", "--", "true", check=False).stderr

    assert not set(offered(cluster, cluster.add_agent())) & set(ports)
    gang = ("--gang=4", "--cpus=0.4", "--ports=2")
    cluster.run("run", *gang, "--", sys.executable, "-c", RENDEZVOUS)


@pytest.mark.long
@pytest.mark.parametrize("cluster", [{"masters": 3}], indirect=True)
def test_no_port_is_granted_twice_across_restarts(cluster):
    ports = wait_until(lambda: offered(cluster), "the node's ports")
    with socket.create_server(("127.0.0.1", ports[0])):
        wait_until(lambda: ports[0] not in offered(cluster), "the port to be withdrawn")
    wait_until(lambda: offered(cluster) == ports, "the port to return")
    for tasks, daemon in enumerate(["m1", "m2", "m3", "batch", "n1"], 1):
        hold(cluster, "--ports=3")
        held(cluster, tasks)
        cluster.restart(daemon)
    hold(cluster, "--ports=3")
    assert len({port for task in held(cluster, 6) for port in task}) == 18
    # The agent would hide a double grant by withdrawing the port.
    assert offered(cluster) == ports
