"""Reservations and expected start times, under mete and under Slurm."""

import re
import time
from datetime import datetime

import pytest
from mete.testing import wait_until

FUTURE = "StartTime=2037-01-07T09:00 Duration=60 Users=root"


@pytest.fixture(autouse=True)
def no_reservations(site):
    yield
    site.cancel_all()
    for name in re.findall(r"ReservationName=(\S+)", site.out("scontrol show res")):
        site.run(f"scontrol delete ReservationName={name}")


def waits_for(site, job, reason):
    wait_until(lambda: site.out(f"squeue -h -j {job} -o %r") == reason, reason)


def test_life_cycle(site):
    assert site.out(f"scontrol create res ReservationName=r {FUTURE} Nodes=n[1-2]") == "Reservation created: r"
    assert site.out("scontrol show res r").splitlines()[:3] == [
        "ReservationName=r StartTime=2037-01-07T09:00:00 EndTime=2037-01-07T10:00:00 Duration=01:00:00",
        "   Nodes=n[1-2] NodeCnt=2 CoreCnt=8 Features=(null) PartitionName=(null) Flags=SPEC_NODES",
        "   TRES=cpu=8",
    ]
    assert site.out("scontrol update ReservationName=r Duration=90 Nodes=n2") == "Reservation updated."
    assert site.out("sinfo -T").splitlines() == [
        "RESV_NAME     STATE           START_TIME             END_TIME     DURATION  NODELIST",
        "r          INACTIVE  2037-01-07T09:00:00  2037-01-07T10:30:00     01:30:00  n2",
    ]
    assert "Duplicate reservation name" in site.run(f"! scontrol create ReservationName=r {FUTURE} Nodes=n3").stderr
    assert "Error creating the reservation" in site.run(f"! scontrol create res {FUTURE} Nodes=n2").stderr
    name = site.out(f"scontrol create res {FUTURE} NodeCnt=2").split()[-1]
    assert "Nodes=n[1,3] " in site.out(f"scontrol show res {name}")
    assert site.out("scontrol delete ReservationName=r") == ""
    assert "Requested reservation is invalid" in site.run("! sbatch --reservation=r --wrap true").stderr


def test_job_waits_for_its_reservation(site):
    site.run(f"scontrol create ReservationName=r {FUTURE} Nodes=n[2-3]")
    job = site.submit("echo $SLURM_JOB_RESERVATION $SLURM_JOB_NODELIST", "--reservation=r", "-t5", "-N2", "-n3", "-oo")
    waits_for(site, job, "Reservation")
    assert site.out("squeue -h -R r -o '%i %v'") == f"{job} r"
    site.run("scontrol update ReservationName=r StartTime=now Duration=60")
    assert site.wait(job) == "COMPLETED"
    assert site.read("o") == "r n[2-3]\n"
    assert site.out("srun -t5 hostname") == "n1"
    # Asked about a single node, Slurm can go on showing it as `mix` after its job has ended.
    wait_until(lambda: site.out("sinfo -h -n n2,n3 -o %t") == "resv")
    if site.cluster:
        assert "has only n[2-3]" in site.run("! sbatch --reservation=r -N3 --wrap true").stderr


def test_maintenance(site):
    site.run("scontrol create res StartTime=now+1hour Duration=60 Users=root Flags=MAINT,IGNORE_JOBS Nodes=ALL")
    assert "Flags=MAINT,IGNORE_JOBS,SPEC_NODES,ALL_NODES" in site.out("scontrol show res")
    waits_for(site, site.submit("true", "-t90"), "ReqNodeNotAvail, Reserved for maintenance")
    assert site.wait(site.submit("true", "-t30")) == "COMPLETED"
    site.run(f"scontrol update {site.out('scontrol show res').split()[0]} StartTime=now Duration=60")
    wait_until(lambda: site.out("sinfo -h -o %t") == "maint")


def test_start_times(site):
    whole = ("-N3", "--exclusive", "-t60")
    site.wait(site.submit("sleep 1000", *whole), "RUNNING")

    def hours(text):
        times = re.findall(r"\d{4}-\S+", text)
        return [round((datetime.fromisoformat(it).timestamp() - time.time()) / 3600) for it in times]

    wait_until(lambda: hours(site.run("sbatch", "--test-only", *whole, "--wrap=true").stderr) == [1])
    for _ in range(3):
        site.submit("true", *whole)
    wait_until(lambda: hours(site.out("squeue -h --start")) == [1, 2, 3])
    assert site.out("squeue -h --start -o %Y").split() == ["n[1-3]"] * 3
