"""Single edits of the site policy, and the example that replaces the sharing policy."""

import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest

import mete
from mete.admin import Admin, ServerWarning
from mete.testing import Cluster, wait_until

CONTROLLER = Path(__file__).parents[1] / "examples/controller.py"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(agents=0, fake=1, fake_size="cpu=8,mem=16GiB", batch=True, roles=["a", "b"]) as cluster:
        yield cluster


@pytest.fixture
def admin(cluster):
    with Admin(cluster.masters) as admin:
        yield admin


def exported(cluster):
    return cluster.run("policy", "export").stdout


def test_concurrent_edits_all_stay(cluster, admin):
    admin.add_to_policy("role", "lab", account="physics")
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda it: admin.add_to_policy("user", f"u{it}", role="lab"), range(24)))
    [table] = (it for it in admin.policy().policy.tables if it.scope.name == "lab")
    assert len(table.rules["members"].names.names) == 24
    assert not admin.add_to_policy("user", "u1", role="lab").changes
    admin.remove_from_policy("role", "lab")
    assert "lab" not in exported(cluster) and not admin.roles(name="lab")


def test_keys_and_measures(cluster, admin):
    admin.add_to_policy("qos", "q", cap={"cpu": 4, "gpu": 1}, deny_users=["u1", "u2"], tier=2)
    lists = {"add": {"deny_users": "u3"}, "remove": {"deny_users": ["u1"]}}
    admin.set_rules("qos", "q", cap={"gpu": None, "jobs": 2}, max_time=timedelta(days=2), tier=None, **lists)
    before = exported(cluster)
    assert 'deny_users = ["u2", "u3"]\nmax_time = "2d"\ncap = { cpu = 4, jobs = 2 }\n' in before
    for kind, name, rules, message in [
        ("qos", "q", {"max_tme": "1h"}, "did you mean 'max_time'"),
        ("qos", "q", {"default_time": "3d"}, "above max_time"),
        ("qos", "q", {"add": {"allow_users": "u1"}}, "excludes nothing"),
        ("qos", "typo", {}, "not defined"),
        ("role", "typo", {}, "does not exist"),
    ]:
        with pytest.raises(mete.MeteError, match=message):
            admin.set_rules(kind, name, suspend=True, **rules)
    assert admin.remove_from_policy("qos", "q", dry_run=True).changes
    with pytest.warns(ServerWarning, match="may still use it"):
        admin.remove_from_policy("user", "u1", role="a")
    assert exported(cluster) == before


def test_stale_export_conflicts(cluster, admin, tmp_path):
    file = tmp_path / "policy.toml"
    file.write_text(exported(cluster) + "[qos.first]\n")
    for _ in range(2):
        cluster.run("policy", "apply", "-f", file)
    file.write_text(exported(cluster) + "[qos.second]\n")
    admin.add_to_policy("qos", "meanwhile")
    assert "CONFLICT" in cluster.run("policy", "apply", "-f", file, check=False).stderr
    assert "meanwhile" in exported(cluster)
    file.write_text(file.read_text().partition("\n")[2])
    assert "undoes a change" in cluster.run("policy", "apply", "-f", file, check=False).stderr
    cluster.run("policy", "apply", "--yes", "-f", file)
    assert "meanwhile" not in exported(cluster)


def test_controller_moves_guarantees(cluster, admin):
    def reach(*expected):
        """The CPUs that each role owns and uses."""

        def cpus():
            numbers = (it for role in "ab" for it in admin.role(role).numbers if it.kind == "cpu")
            return tuple((it.guarantee // 1000, it.used // 1000) for it in numbers)

        wait_until(lambda: cpus() == expected, f"the roles to have {expected}")

    def submit(role, count):
        admin.set_quota(role, grace="1s", min_runtime=0, reclaim="guarantee")
        flags = f"-q --role {role} --array 1-{count} --cpus 1 --memory 64MiB -- sleep 600"
        return cluster.run("submit", *flags.split()).stdout.strip()

    cluster.spawn(sys.executable, CONTROLLER, "8", "1", "a", "b")
    submit("a", 10)
    reach((7, 8), (1, 0))
    # Fair share would give each role four.
    job = submit("b", 30)
    reach((2, 2), (6, 6))
    cluster.run("cancel", job, "--yes")
    reach((7, 8), (1, 0))
