"""Bookings and maintenance windows for users, groups and several accounts, caps on nodes, and licences."""

import re
import uuid

import mete
import pytest
import sites
from mete.admin import Admin
from mete.testing import wait_until
from test_reservations import waits_for

RULES = """\
SelectTypeParameters=CR_CPU
AccountingStorageEnforce=limits,qos
Licenses=sim:2
PartitionName=batch Nodes=ALL Default=YES
"""
ACCOUNTS = """\
add qos two GrpTRES=node=2
add account a,b,c
add user u1 account=a qos=normal,two
add user u2,u3 account=b
add user u4 account=c
"""
POLICY = """
cluster.default_partition = "batch"
partitions.batch = {}
qos.two.cap.nodes = 2
users = { u1.default_role = "a", u2.default_role = "b", u3.default_role = "b", u4.default_role = "c" }
"""
NOW = "scontrol create ReservationName=r StartTime=now Duration=60"


@pytest.fixture(scope="module", params=["mete", pytest.param("slurm", marks=pytest.mark.long)], ids="on_{}".format)
def campus(request):
    if request.param == "slurm" and sites.can_start_slurm():
        with sites.start_slurm(RULES, ACCOUNTS, users=True) as site:
            yield site
    elif request.param == "mete" and sites.IS_ROOT:
        with sites.start_mete(users=True, roles=["a", "b", "c"]) as site:
            site.write("policy.toml", POLICY)
            site.run("mete policy apply -f policy.toml --yes && mete quota set / --count sim=2")
            yield site
    else:
        pytest.skip("needs root, and Slurm for the comparison")


@pytest.fixture
def site(campus):
    yield campus.in_new_directory()
    campus.cancel_all()
    campus.run("scontrol delete ReservationName=r", check=False)


def submit(site, user, options=""):
    return site.as_user(user).out(f"sbatch --parsable -t5 -o/dev/null {options} --wrap 'sleep 600'")


def start(site, user, options=""):
    job = submit(site, user, options)
    site.wait(job, "RUNNING")
    return job


def admitted(site):
    """The users who may name the reservation."""
    results = {it: site.as_user(it).run("sbatch -H -t5 --reservation=r --wrap true", check=False) for it in sites.USERS}
    assert all("Access denied to requested reservation" in it.stderr for it in results.values() if it.returncode)
    return [user for user, it in results.items() if not it.returncode]


def running(site):
    return site.out("squeue -h -tR -o %N").split()


@pytest.mark.parametrize(
    ("guests", "users", "change", "later"),
    [
        ("Users=u1,u2", "u1 u2", "Users+=u4", "u1 u2 u4"),
        ("Groups=chem", "u1 u2", "Groups+=phys", "u1 u2 u3"),
        ("Accounts=a,b", "u1 u2 u3", "Accounts-=b", "u1"),
    ],
)
def test_reservation_for_several_accounts(site, guests, users, change, later):
    site.run(f"{NOW} Nodes=n1 {guests}")
    assert guests in site.out("scontrol show res r").split()
    assert admitted(site) == users.split()
    outsider = submit(site, "u4", "-wn1")
    waits_for(site, outsider, "ReqNodeNotAvail, May be reserved for other job")
    if site.cluster:
        why = site.out(f"mete why job {outsider}")
        assert "BOOKING" in why and not re.search("INFEASIBLE|node!=", why), why
    for user, account in [("u1", "a"), ("u2", "b")]:
        job = start(site, user, "--reservation=r")
        assert site.out(f"squeue -h -j {job} -o '%a %N'") == f"{account} n1"
    assert site.state(outsider) == "PENDING"
    site.cancel_all()
    site.run(f"scontrol update ReservationName=r {change}")
    assert admitted(site) == later.split()


def test_guest_runs_in_maintenance(site):
    site.run(f"{NOW} Nodes=ALL Users=u1 Flags=MAINT")
    assert admitted(site) == ["u1"]
    unnamed = submit(site, "u1")
    waits_for(site, unnamed, "ReqNodeNotAvail, Reserved for maintenance")
    assert site.as_user("u1").out("srun --reservation=r -t5 -N3 hostname | sort").split() == list(sites.NODES)
    assert site.state(unnamed) == "PENDING"


@pytest.mark.parametrize("jobs", [["-c2"] * 5, ["-c2 -a1-5"]], ids=["jobs", "array"])
def test_cap_counts_distinct_nodes(site, jobs):
    for options in jobs:
        submit(site, "u1", f"-q two {options}")
    wait_until(lambda: len(running(site)) == 4 and site.out("squeue -h -tPD -o %r") == "QOSGrpNodeLimit")
    assert len(set(running(site))) == 2
    site.run("scancel $(squeue -h -tR -o %i | head -1)")
    wait_until(lambda: not site.out("squeue -h -tPD"))
    assert len(set(running(site))) == 2


def test_wide_job_shares_the_nodes_of_its_cap(site):
    start(site, "u1", "-q two -wn3")
    other = start(site, "u2", "-wn3 -c3")
    wide = submit(site, "u1", "-q two -N2")
    waits_for(site, wide, "QOSGrpNodeLimit")
    site.run(f"scancel {other}")
    site.wait(wide, "RUNNING")
    nodes = site.out(f"scontrol show hostnames $(squeue -h -j {wide} -o %N)").split()
    [third] = set(sites.NODES) - set(nodes)
    assert "n3" in nodes
    waits_for(site, submit(site, "u1", f"-q two -w{third}"), "QOSGrpNodeLimit")


@pytest.mark.long
def test_mixed_jobs_stay_under_the_cap(site):
    for options in ["-c1", "-N2", "-c3", "-N2 -n3", "-wn3", "-a1-6", "--exclusive", "-wn1", "-n6"] * 2:
        site.as_user("u1").run(f"sbatch -t5 -o/dev/null -q two {options} --wrap 'sleep 0.5'")

    def is_done():
        nodes = ",".join(running(site))
        assert not nodes or len(set(site.out("scontrol", "show", "hostnames", nodes).split())) <= 2
        return not site.out("squeue -h")

    wait_until(is_done, timeout=180)


def test_licenses(site):
    assert "LicenseName=sim Total=2 Used=0 Free=2 " in site.out("scontrol -o show licenses")
    start(site, "u1", "-Lsim")
    waits_for(site, submit(site, "u2", "-Lsim:2"), "Licenses")
    assert "LicenseName=sim Total=2 Used=1 Free=1 " in site.out("scontrol -o show licenses")


class Watcher(mete.Framework):
    has_offer = False

    def offers(self, session, offers):
        self.has_offer = True


class ClaimOfMember(mete.Claim):
    """States a guest's user and group, whoever sends it."""

    def _terms(self):
        terms = super()._terms()
        terms.job.user, terms.job.reservation_group = "u3", "chem"
        return terms


@pytest.mark.long
@pytest.mark.parametrize(("kind", "code"), [("book", "BOOKING"), ("maintain", "MAINTENANCE")])
def test_only_guests_get_into_a_secure_cluster(kind, code, monkeypatch):
    with sites.start_mete(secure=True, roles=["lab"]) as site:
        site.run(f"mete calendar {kind} r --nodes 'n[1-3]' --users u3 --groups chem --duration 1h")
        for user, group in [("u1", "phys"), ("u2", "chem")]:
            site.run(f"mete access grant user --user {user} --role lab")
            site.run(f"mete join $(mete token create -q user --name {user} --group {group}) --state-dir {user}")
            env, is_guest = {"METE_CREDENTIALS": str(site.directory / user)}, group == "chem"
            named = site.run("sbatch -H -A lab --reservation=r --wrap true", env=env, check=False)
            assert named.returncode == 0 if is_guest else "Access denied" in named.stderr
            job = site.submit("true", "-H", "-Alab", env=env)
            site.run(f"! scontrol update job={job} Reservation=r", env=env)
            site.run(f"! scontrol update ReservationName=r Users+={user}", env=env)
            for name, value in (site.cluster.variables | env).items():
                monkeypatch.setenv(name, value)
            with mete.start(watcher := Watcher(), name=uuid.uuid4().hex, role="lab") as session:
                session.want("c", (mete.Claim if is_guest else ClaimOfMember)(cpus=1, memory="64MiB", reservation="r"))
                wait_until(lambda it=watcher: it.has_offer or code in [claim.reason for claim in Admin().claims()])
                assert watcher.has_offer == is_guest
                session.teardown(timeout=60)
