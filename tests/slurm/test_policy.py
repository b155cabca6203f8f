"""Slurm's commands under a site policy. test_policy_differential.py compares them with Slurm's."""

import pytest
import sites
from test_status import expect, refusal

POLICY = """
[cluster]
default_partition = "short"
default_qos = "normal"

[partitions.short]
nodes = ["n1", "n2"]
default_time = "10m"
max_time = "1h"

[partitions.owned]
nodes = ["n3"]
allow_groups = ["chem"]
priority = 10
users_extend_time = false
default_memory_per_cpu = "100MiB"

[partitions.paused]
cap = { jobs = 0 }

[qos.normal]
cap_per_user = { gpu = 1 }

[qos.urgent]
priority = 5
max_time = "20m"

[roles."lab/bio"]
account = "bio"
allow_users = ["u1", "u2"]
cap = { cpu = 2 }

[users.u1]
default_role = "lab/bio"

[users.u2]
default_role = "lab/bio"

[quota.roles.lab]

[quota.roles."lab/bio"]
weight = 3
"""


@pytest.fixture(scope="module")
def shared_site():
    if not sites.IS_ROOT:
        pytest.skip("simulated nodes and users need root")
    with sites.start_mete(users=True) as site:
        site.write("policy.toml", POLICY)
        site.run("mete policy apply -f policy.toml --yes")
        yield site


@pytest.fixture
def u1(shared_site):
    yield shared_site.in_new_directory().as_user("u1")
    shared_site.cancel_all()


def test_partitions_show_their_rules(u1):
    columns = "sinfo -ho '%P %a %l %L %g %p %N'"
    public = ["short* up 1:00:00 10:00 all 1 n[1-2]", "paused down infinite n/a all 1 n[1-3]"]
    expect(u1.as_user("u4"), columns, *public)
    expect(u1, columns, public[0], "owned up infinite n/a chem 10 n3", public[1])
    assert {"AllowGroups=chem", "DefMemPerCPU=100", "Nodes=n3"} < set(u1.out("scontrol show partition owned").split())
    assert "Partitions=owned,paused" in u1.out("scontrol show node n3").split()


@pytest.mark.parametrize(
    ("command", "texts"),
    [
        ("sbatch -t 61 --wrap true", ["failed: Requested time limit is invalid", "partitions.short.max_time"]),
        ("sbatch -t UNLIMITED --wrap true", ["failed: Requested time limit is invalid"]),
        ("sbatch -w n3 --wrap true", ["failed: Requested nodes not in this partition", "partitions.short.nodes"]),
        ("srun -p nope true", ["srun: error: invalid partition specified: nope", "Invalid partition name"]),
        ("salloc -G2 true", ["salloc: error: QOSMaxGRESPerUser", "failed: Job violates", "capped at 1 gpu"]),
        ("USER=u3 LOGNAME=u3 sbatch -A bio --wrap true", ["Invalid account", "not open to user u3"]),
    ],
)
def test_refusals_have_both_wordings(u1, command, texts):
    errors = refusal(u1, command)
    assert [it for it in texts if it not in errors] == [], errors


def test_waiting_jobs_name_their_cap(u1):
    running = u1.submit("sleep 600", "-G1", "-p", "short,owned")
    expect(u1, f"squeue -hj {running} -o '%T %P %a %q %N'", "RUNNING owned bio normal n3")
    for options, reason in [("-G1", "QOSMaxGRESPerUser"), ("-n2", "AssocGrpCpuLimit"), ("-ppaused", "PartitionDown")]:
        expect(u1, f"squeue -hj {u1.submit('true', options)} -o %r", reason)
    expect(u1, "sacct -XnP -r owned -A bio -q normal -o JobID,Partition", f"{running}|owned")
    assert "no longer pending" in refusal(u1, f"scontrol update job={running} partition=short")
    u1.run(f"scontrol update job={running} timelimit=5")
    assert "Access/permission denied" in refusal(u1, f"scontrol update job={running} timelimit=6")


def test_notes_come_from_the_policy(u1):
    notes = u1.run("sbatch -H -p short,owned -q normal -t 61 --wrap true").stderr.splitlines()
    assert [it.split(": ")[1] for it in notes] == ["partition 'short' is left out"]


def test_update_moves_a_job(u1):
    job = u1.submit("true", "-H", "-t30")
    u1.run(f"scontrol update job={job} partition=short,owned")
    expect(u1, "squeue -h -p short -o '%P %Q'", "owned,short 0")
    assert "Job violates accounting/QOS policy" in refusal(u1, f"scontrol update job={job} qos=urgent")
    assert "Invalid qos specification" in refusal(u1, f"scontrol update job={job} qos=nope")
    u1.run(f"scontrol update job={job} qos=urgent timelimit=20")
    expect(u1, "squeue -h -q urgent -o %i", job)


def test_queue_order_follows_priority_and_usage(u1):
    u1.wait(u1.submit("sleep 600", "-n2"), "RUNNING")
    heavy, light = (it.submit("true") for it in (u1, u1.as_user("u2")))
    urgent = u1.submit("true", "--qos=urgent")
    expect(
        u1, "sprio -h -S k -o '%i %k %Q %Y'", f"{urgent} 1/3 5 999999", f"{light} 2/3 0 999998", f"{heavy} 3/3 0 999997"
    )
    expect(u1, "squeue -h -t PD -o %i", urgent, light, heavy)
    expect(u1, "sprio -h -u u2 -o %i", light)
    lines = ["bio||3|", " bio|u1|1|0.500000", " bio|u2|1|1.000000"]
    expect(u1, "sshare -anP -A bio -o Account,User,RawShares,FairShare", *lines)


def test_users_see_only_their_accounts(u1):
    for user, has_account in [("u1", True), ("u3", False)]:
        for command in (f"sacctmgr -n -s list user {user} format=account%256", "sshare -U --format Account%256 -n"):
            assert ("bio" in u1.as_user(user).out(command).split()) == has_account
    expect(u1, "sacctmgr -nP show user u1", "u1|bio|")
    expect(u1, "sacctmgr -nP show assoc user=u1 account=bio format=u,a", "u1|bio")
    expect(u1, "sacctmgr -nP show assoc account=bio format=User,Share,GrpTRES", "|3|cpu=2", "u1|1|", "u2|1|")
    expect(
        u1, "sacctmgr -nP show qos format=Name,Priority,MaxWall,MaxTRESPU", "normal|0||gres/gpu=1", "urgent|5|00:20:00|"
    )


@pytest.mark.long
def test_holds_and_grants_bind_users():
    with sites.start_mete(secure=True) as site:
        site.cluster.run("access", "grant", "user", "--user", "u1", "--role", "batch")
        token = site.cluster.run("token", "create", "-q", "user", "--name", "u1").stdout.strip()
        site.cluster.run("join", token, "--state-dir", site.directory / "u1")
        u1 = {"METE_CREDENTIALS": str(site.directory / "u1")}
        job = site.submit("true", "--begin=now+1hour", env=u1)
        site.run(f"scontrol hold {job}")
        expect(site, "squeue -ho %r", "JobHeldAdmin")
        assert f"Access/permission denied for job {job}" in refusal(site, f"scontrol release {job}", env=u1)
        site.run(f"scontrol uhold {job}")
        expect(site, "squeue -ho %r", "JobHeldUser")
        site.run(f"scontrol release {job}", env=u1)
        expect(site, "squeue -ho %r", "BeginTime")
        site.run(f"scontrol update JobId={job} NumNodes=2 NumCPUs=4")
        expect(site, "squeue -ho %C", "4")
        assert "an operator has set the resources" in refusal(site, f"scontrol update JobId={job} NumNodes=3", env=u1)
        assert site.out("sshare -lnP -o Account", env=u1).split()[:3] == ["root", "batch", "batch"]
        site.write("policy.toml", "[qos.normal]")
        site.run("mete policy apply -f policy.toml --yes")
        assert site.out("sshare -UnP -o Account,User", env=u1) == "batch|u1"
        assert site.out("squeue -ho %Q && sprio -h && sinfo -ho %a", env=u1).split() == ["1", "up"]
