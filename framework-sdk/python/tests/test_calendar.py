"""Bookings, maintenance, start times and the replay of a cluster's history, on real daemons."""

import struct
import time
from datetime import UTC, datetime

import pytest
from recorder import Recorder, running, small

import mete
from mete.admin import Admin
from mete.batch import Batch
from mete.testing import Cluster, wait_until

SLEEP = ["sleep", "3000"]
HOUR = 3600


@pytest.fixture
def cluster(request):
    with Cluster(batch=True, roles=["ml"], **getattr(request, "param", {})) as cluster:
        cluster.run("quota", "set", "/", "--reclaim=guarantee", "--grace=2s")
        yield cluster


def submit(**options):
    return Batch().submit(SLEEP, **{"cpus": 1, "memory": "32MiB", **options})


def started(job):
    wait_until(lambda: job.state() == "running", f"{job} to run")
    return wait_until(lambda: job.status().started_ms, f"the command of {job} to start") / 1000


def waits_for(cluster, job, code):
    wait_until(lambda: cluster.json("why", "job", job.id)[0]["reasons"][0]["code"] == code, code)


@pytest.mark.parametrize("cluster", [{"masters": 3}], indirect=True)
def test_booking_survives_failover(cluster):
    Admin().book("paper", "ml", guarantee={"cpu": 1}, start="1h", duration="1h")
    holder, borrower = submit(reservation="paper"), submit()
    started(borrower)
    waits_for(cluster, holder, "BOOKING")
    cluster.run("calendar", "set", "paper", "--start=now+10s")
    cluster.kill_leader()
    late = started(holder) - Admin().calendar()[0].start_ms / 1000
    print(f"the holder started {late:.1f} s into its booking")
    assert late >= 0
    assert holder.status().role == "ml"
    wait_until(lambda: borrower.status().suspended == 1, "the borrower to be suspended")
    holder.cancel()
    wait_until(lambda: borrower.status().suspended == 0, "the borrower to resume")
    assert borrower.state() == "running"


def test_jobs_run_up_to_maintenance(cluster):
    Admin().maintain("kernel", "all", start="1h", duration="1h")
    long, unlimited = submit(time_limit="2h"), submit()
    started(submit(time_limit="30m", cpus=0.5))
    for job in (long, unlimited):
        waits_for(cluster, job, "MAINTENANCE")
    end = Admin().calendar()[0].end_ms / 1000
    assert wait_until(long.expected_start).timestamp() == pytest.approx(end, abs=60)
    with pytest.raises(mete.ConflictError, match="earliest"):
        Admin().maintain("sooner", "n1", start="10m", duration="1m")

    class Service(Recorder):
        def offers(self, session, offers):
            self.seen += [it.name for slot in offers for it in slot.windows]

    with running(service := Service()) as session:
        session.want("a", small())
        assert wait_until(lambda: service.seen)[0] == "kernel"
    cluster.run("calendar", "set", "kernel", "--start=now", "--running=keep")
    wait_until(lambda: Admin().node("n1").state == "draining")
    Admin().remove_calendar_entry("kernel")
    wait_until(lambda: Admin().node("n1").state == "ready")


def test_running_jobs_allow_harmless_edits(cluster):
    Admin().maintain("kernel", "all", start=datetime.fromtimestamp(int(time.time()) + 72 * HOUR), duration="2h")
    started(submit())
    cluster.run("calendar", "set", "kernel", "--comment=firmware", "--duration=1h")
    with pytest.raises(mete.ConflictError, match="other roles"):
        Admin().book("demo", "ml", guarantee={"cpu": 1}, exclusive=True, duration="1h")


def test_start_times(cluster):
    now = started(submit(time_limit="1h"))
    array = submit(time_limit="1h", array=2, throttle=1)
    child = submit(time_limit="1h", dependency=f"afterok:{array}")
    later, held = submit(time_limit="1h", begin="9h"), submit(hold=True)
    hours = [(wait_until(it.expected_start).timestamp() - now) / HOUR for it in (array, child, later)]
    assert [round(it) for it in hours] == [1, 3, 9]
    assert held.expected_start() is None
    assert "STARTS" in cluster.run("ps").stdout
    assert "expected to start in" in cluster.run("why", "job", child.id).stdout
    wait_until(lambda: cluster.json("submit", "--dry-run", "--cpus=1", "--", "true")[0]["expected_start"])


def test_maintenance_gives_notice_to_all_but_its_guests(cluster):
    Admin().maintain("m", "all", roles="ml", duration="1h")
    guest = submit(reservation="m", role="ml")
    started(guest)
    assert not Admin().tickets()
    cluster.run("calendar", "set", "m", "--roles=batch", "--running=evict")
    assert Admin().node("n1").state == "draining"
    assert Admin().tickets()
    cluster.run("calendar", "set", "m", "--roles=ml")
    assert [it.phase for it in Admin().tickets()] == ["cancelled"]


def test_invalid_shared_bookings(cluster):
    faults = [
        ({"nodes": "n1"}, "needs a role"),
        ({"nodes": "n1", "role": "ml", "roles": "batch"}, "either one role"),
        ({"nodes": "n1", "groups": [""]}, "must not be empty"),
        ({"nodes": "n1", "roles": "none/such"}, "not found"),
        ({"guarantee": {"cpu": 1}, "roles": "ml"}, "needs one role"),
    ]
    for options, fault in faults:
        with pytest.raises(mete.MeteError, match=fault):
            Admin().book("b", duration="1h", **options)
    cluster.run("quota", "set", "ml", "--guarantee=cpu=1")
    with pytest.raises(mete.ConflictError):
        Admin().book("b", nodes="n1", users="u1", duration="1h")
    Admin().book("b", nodes="n1", users="u1", duration="1h", from_role="ml")
    with pytest.raises(mete.ConflictError, match="booked twice"):
        Admin().book("c", nodes="n1", groups="g", duration="1h")


def test_export_applies_unchanged(cluster, tmp_path):
    night = {"repeat": "mon,fri", "start": "20:00", "end": "8:00", "time_zone": "Asia/Tokyo", "comment": '"<ü>'}
    Admin().book("a.b", "ml", nodes="n1", users=["u1"], **night)
    Admin().book("class", nodes="n1", groups="g", roles=["ml", "batch"], **night | {"repeat": "wed"})
    Admin().maintain("check", "all", users="u1", **night | {"repeat": "thu"})
    cluster.run("calendar", "maintain", "m", "--nodes=all", "--start=wed 12:00", "--duration=1h", "--time-zone=UTC")
    before, path = Admin().calendar(), tmp_path / "roles.toml"
    path.write_text(cluster.run("quota", "export").stdout)
    cluster.run("quota", "plan", "--check", "-f", path)
    cluster.run("calendar", "rm", "a.b")
    assert cluster.run("quota", "plan", "--check", "-f", path, check=False).returncode == 10
    cluster.run("quota", "apply", "-f", path)
    cluster.kill("m1")
    cluster.restart("m1")
    assert Admin().calendar() == before


@pytest.mark.long
def test_summer_time_ends_the_night(tmp_path, monkeypatch):
    change = int(time.time()) + 45
    zone = struct.pack(">4s16x6l lB lBB lBB", b"TZif", 0, 0, 0, 1, 2, 8, change, 1, 0, 0, 0, HOUR, 1, 4)
    (tmp_path / "Soon").write_bytes(zone + b"WIN\0SUM\0")
    monkeypatch.setenv("TZDIR", str(tmp_path))
    with Cluster(batch=True, roles=["ml"]) as cluster:
        for name, value in cluster.variables.items():
            monkeypatch.setenv(name, value)
        start, end = (datetime.fromtimestamp(change + it, UTC).time() for it in (-HOUR, HOUR + 5))
        Admin().set_quota("ml", guarantee={"cpu": 1}, grace=1)
        night = {"repeat": "daily", "start": start, "end": end, "time_zone": "Soon"}
        Admin().book("night", "batch", guarantee={"cpu": 1}, from_role="ml", **night)
        started(submit())
        assert started(submit(role="ml")) >= change + 5


def test_history_replays(cluster, tmp_path):
    first = Batch().submit(["true"], cpus=1, array=2)
    Batch().submit(["true"], role="ml", gang=2, dependency=f"afterok:{first}").wait()
    submit(hold=True)
    flags = ["--history=1h", "--vs-add-nodes=1", "--vs-node-size=cpu=3", f"--html={tmp_path}/a.html"]
    [report] = cluster.json("replay", *flags)
    for side, cpus in [(report["baseline"], 1), (report["alternative"], 4)]:
        assert side["resources"][0]["capacity"] == cpus
        assert {it["name"]: it["recorded_wait"]["jobs"] for it in side["roles"]} == {"batch": 2, "ml": 1}
        assert side["not_completed"] == [{"outcome": "skipped", "reason": "never started", "jobs": 1}]
    assert "<polyline" in (tmp_path / "a.html").read_text()
