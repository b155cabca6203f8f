"""The example that uses generated stubs without the SDK."""

import subprocess
import sys

from pages import ROOT

from mete.testing import Cluster


def test_example_follows_a_redirect_to_the_leader():
    with Cluster(masters=3) as cluster:
        follower = cluster.masters[1 if cluster.leader() == "m1" else 0]
        example = ROOT / "framework-sdk/examples/python/hello.py"
        process = cluster.spawn(sys.executable, example, follower, stdout=subprocess.PIPE)
        printed, _ = process.communicate(timeout=120)
    assert process.returncode == 0
    assert {f"hello-{number} FINISHED" for number in range(3)} <= set(printed.splitlines())
