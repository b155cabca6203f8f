"""Runs the admin API guide, and checks what grpcurl sees of each daemon."""

import shutil
import subprocess

import pytest
from pages import ROOT, assert_shown, blocks, commands

from mete.testing import Cluster

TOOLS = ROOT / "target/tools/grpcurl/bin"
*OPEN, SECURE = blocks("docs/develop/admin-api.md")
OPEN += blocks("docs/reference/admin-api.md")

pytestmark = pytest.mark.skipif(not (TOOLS.exists() and shutil.which("jq")), reason="needs grpcurl and jq")


def run(cluster, steps, **variables):
    """Runs commands in one shell, and compares their output."""
    script = "".join(f"{command}\nprintf '\\0%s\\0' $?\n" for command, _ in steps)
    env = cluster.env | variables | {"PATH": f"{TOOLS}:{cluster.env['PATH']}"}
    shell = ["bash", "-uo", "pipefail", "-c", f"exec 2>&1\n{script}"]
    parts = subprocess.check_output(shell, env=env, cwd=cluster.directory, text=True).split("\0")
    for (command, shown), printed, code in zip(steps, parts[:-1:2], parts[1::2], strict=True):
        assert_shown(shown, printed)
        fails = any("Code:" in line or '"reason"' in line for line in shown)
        assert (code != "0") == fails, f"{command}\n{printed}"


def test_guide():
    with Cluster(masters=3) as cluster:
        leader = int(cluster.leader()[1:]) - 1
        steps = [step for block in OPEN for step in commands(block)]
        run(cluster, steps, MASTER=cluster.masters[leader], FOLLOWER=cluster.masters[leader - 1])


@pytest.mark.parametrize("secure", [False, True])
def test_every_daemon_has_health_by_name_and_readable_errors(secure):
    with Cluster(batch=True, secure=secure) as cluster:
        steps = commands(SECURE) if secure else []
        agent = cluster.json("node", "show", "n1")[0]["node_address"]
        batch = cluster.json("framework", "show", "batch")[0]["service_address"]
        for kind, address, service, method in [
            ("master", cluster.address, "mete.admin.v1.AdminService", "Get"),
            ("agent", agent, "mete.node.v1.NodeService", "Logs"),
            ("framework", batch, "mete.batch.v1.BatchService", "Get"),
        ]:
            tls = "-cacert keys/ca.pem -cert keys/cert.pem -key keys/key.pem"
            call = f"grpcurl {tls} -authority {kind}.mete" if secure else "grpcurl -plaintext"
            health = f"""{call} -d '{{"service": "'$s'"}}' {address} grpc.health.v1.Health/Check"""
            steps += [
                (f"{call} {address} {service}/{method}", ['"reason": "INVALID"']),
                (f"(for s in $({call} {address} list); do {health} || exit; done)", ['…"SERVING"']),
                (f"s=other; {health}", ["Code: NotFound"]),
            ]
        run(cluster, steps, MASTER=cluster.address)
