import threading

import pytest

import mete
from mete.admin import Admin, ServerWarning
from mete.admin.v1 import admin_pb2
from mete.batch import Batch
from mete.testing import wait_until
from mete.types.v1 import types_pb2


@pytest.fixture
def admin(cluster):
    with Admin() as admin:
        yield admin


def test_quota_equals_that_of_the_command(cluster, admin):
    flags = "--limit cpu=1.5,mem=50%,gpu/a100=2,disk=1GB --guarantee cpu=0.25 --weight 2 --grace 90s --reclaim fair"
    cluster.run("quota", "set", "theirs", *flags.split())
    limit = {"cpus": 1.5, "memory": "50%", "gpu/a100": 2, "disk": "1GB"}
    admin.set_quota("ours", limit=limit, guarantee={"cpu": 0.25}, weight=2, grace=90, reclaim="fair")
    assert admin.quota("ours") == admin.quota("theirs")
    admin.set_quota("ours", limit=dict.fromkeys(limit))
    assert not admin.quota("ours").limit
    with pytest.raises(mete.InvalidError, match="cups"):
        admin.set_quota("ours", limit={"cups": 1})
    admin.remove_role("ours")
    with pytest.raises(mete.NotFoundError):
        admin.role("ours")


def test_watches_follow_a_task_until_it_is_killed(admin):
    tasks, claims = admin.watch("task", state="running", timeout=120), admin.watch("claim", timeout=120)
    admin.suppress("batch")
    job = Batch().submit(["sleep", "1000"])
    claim = next(claims)
    assert admin.explain("job", job.id).state == "waiting"
    admin.revive("batch")
    task = next(tasks)
    assert len(admin.tasks(name=f"batch/{task.object.run.task}")) == len(admin.tasks(name=task.key)) == 1
    assert not admin.drain("n1").evicts_at_once
    with pytest.raises(TimeoutError):
        admin.wait_drained("n1", timeout=0)
    assert not admin.task(task.key).kill_owed
    admin.kill(task.object)
    assert next(it for it in tasks if it.removed).key == task.key
    assert next(it for it in claims if it.removed).key == claim.key
    admin.wait_drained("n1")
    admin.kill(task.key)
    admin.cancel_drain("n1")
    with pytest.raises(mete.ConflictError):
        admin.wait_drained("n1")
    assert wait_until(lambda: admin.usage(since="1d").rows, "usage")[0].role == "batch"
    assert "task_ended" in [it.kind for it in admin.events(since="1h", follow=False)]


def test_a_prefix_names_nothing(admin):
    admin.set_quota("research-old", weight=3)
    job = Batch().submit(["sleep", "1000"], name="train")
    wait_until(lambda: admin.tasks(state="running"), "the task")
    nodes = (admin.node, admin.drain, admin.cancel_drain, admin.deactivate, admin.reactivate, admin.remove_node)
    for prefix, methods in {
        "resea": (admin.quota, admin.remove_role, lambda it: admin.explain("role", it)),
        "bat": (admin.remove_framework, lambda it: admin.suppress(it, "batch"), lambda it: admin.revive(it, "batch")),
        "tra": (admin.kill, Batch().job, lambda it: admin.explain("job", it)),
        admin.node("n1").agent_id[:8]: nodes,
    }.items():
        for method in methods:
            with pytest.raises(mete.NotFoundError):
                method(prefix)
    assert admin.explain("job", job.id).state == "running"
    assert admin.role("/")
    job.cancel()
    admin.remove_role("research-old")


def test_memory_quota_needs_a_unit(admin):
    with pytest.raises(mete.InvalidError, match="give a unit"):
        admin.set_quota("ml", limit={"memory": 64})


def test_streams_end_by_timeout_or_close(admin):
    with pytest.raises(TimeoutError):
        next(admin.watch("role", name="dev", existing=False, timeout=0.2))
    events = admin.events(timeout=120)
    threading.Timer(0.2, events.close).start()
    list(events)


@pytest.mark.filterwarnings("error::mete.admin.ServerWarning")
def test_lists_are_complete_and_report_warnings(admin):
    for part in (range(600), range(600, 1200)):
        roles = [types_pb2.RoleChange(path=f"r{it}", quota={}) for it in part]
        admin.call(admin_pb2.ChangeRolesRequest(roles=roles), admin_pb2.ChangeRolesResponse)
    assert len(admin.roles(prefix="r")) == 1200
    assert [it.path for it in admin.roles(name="r1")] == ["r1"]
    with pytest.warns(ServerWarning, match="raedy") as caught:
        assert admin.nodes(state=["ready", "raedy"])
    assert caught[0].filename == __file__


def test_removes_nodes_and_frameworks(admin):
    nodes = admin.watch("node", state="deactivated", timeout=120)
    admin.deactivate("n1", "new disk")
    assert next(nodes).object.deactivation.reason == "new disk"
    admin.reactivate("n1")
    assert next(nodes).removed
    admin.remove_node("n1", dry_run=True)
    agent = admin.nodes(state="ready")[0].agent_id
    admin.remove_node("n1")
    assert agent not in [it.agent_id for it in admin.nodes(state="ready")]
    framework = admin.framework("batch").id
    admin.remove_framework("batch")
    assert framework not in [it.id for it in admin.frameworks(state="connected")]
