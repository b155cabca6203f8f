"""No job starts before its booking, or grows into a window or another job's planned start."""

from datetime import datetime

import pytest
from mete.testing import wait_until
from test_reservations import waits_for


@pytest.fixture(autouse=True)
def no_calendar(mete):
    yield
    mete.cancel_all()
    for entry in mete.cluster.json("calendar", "list"):
        mete.run(f"mete calendar rm {entry['name']} --yes")


def test_job_never_starts_before_its_booking(mete):
    mete.run("mete quota set batch --grace 1m")
    try:
        mete.run("mete calendar book r --role batch --nodes n1 --start now+4s --duration 1h --yes")
        start = datetime.fromisoformat(mete.cluster.json("calendar", "list")[0]["start"]).timestamp()
        assert mete.wait(mete.submit("date +%s.%N", "--reservation=r", "-t5", "-oo")) == "COMPLETED"
        assert float(mete.read("o")) >= start
    finally:
        mete.run("mete quota set batch --grace 30s")


def test_running_job_cannot_grow_into_maintenance(mete):
    job = mete.submit("sleep 600", "-t1")
    mete.wait(job, "RUNNING")
    mete.run("scontrol create res StartTime=now+1hour Duration=60 Users=root Flags=MAINT Nodes=ALL")
    assert "would delay maintenance" in mete.run(f"! scontrol update job={job} TimeLimit=1-0").stderr
    mete.run(f"scontrol update job={job} TimeLimit=50")
    shortened = mete.submit("sleep 600", "-t120", "--time-min=5")
    mete.wait(shortened, "RUNNING")
    assert "would delay maintenance" in mete.run(f"! scontrol update job={shortened} TimeLimit=110").stderr


def test_running_job_cannot_grow_past_a_backfill_reservation(mete):
    first = mete.submit("sleep 600", "-t10", "-wn1", "--exclusive")
    mete.wait(first, "RUNNING")
    wide = mete.submit("true", "-t10", "-N3", "--exclusive")
    waits_for(mete, wide, "Resources")
    small = mete.submit("sleep 600", "-t5")
    mete.wait(small, "RUNNING")
    extend = f"mete batch set {small} --time 2d"
    wait_until(lambda: "would delay" in mete.run(f"{extend} --dry-run", check=False).stderr, "a reservation")
    assert "would delay" in mete.run(f"! {extend}").stderr
    assert "would delay" in mete.run(f"! mete batch set {first} --time 1h").stderr
    mete.run(f"scontrol update job={small} TimeLimit=8")
    mete.run(f"scancel {wide}")
    wait_until(lambda: not mete.run(extend, check=False).returncode, "the extension")
