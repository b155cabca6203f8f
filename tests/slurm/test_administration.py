"""Daily changes through `sacctmgr`, `scontrol update` and `mete policy`, also by the operator of a role."""

import pytest
import sites
from mete.testing import wait_until
from test_tools import WORKFLOWS, installed

ASSOCIATIONS = (
    "sacctmgr -nP show assoc account=sci,bio,geo,art "
    "format=Account,User,ParentName,Share,GrpTRES,GrpTRESMins,GrpSubmit,MaxJobs,MaxWall,QOS"
)
QOS = "sacctmgr -nP show qos fast,slow format=Name,Priority,MaxWall,MaxTRESPU,UsageFactor,GrpTRESMins"
LOADED = """\
Cluster - 'mete':
Parent - 'root'
Account - 'art':Fairshare=7:QOS+=slow
Parent - 'art'
User - 'u3':MaxJobs=1
"""
COMMANDS = """\
add qos fast,slow Priority=5 MaxWall=60 MaxTRESPerUser=cpu=4,mem=2G
add qos fast
modify qos fast set MaxWall=-1 MaxTRESPerUser=mem=-1 UsageFactor=0.5 GrpTRESMins=billing=90
modify qos nope set MaxWall=1
add account sci Description="all science" Organization=uni Fairshare=10 GrpTRES=cpu=4 GrpTRESMins=billing=600
add account sci
-Q create account name=bio,GEO cluster=mete parent=sci
add account art parent=nope
add account art cluster=nope
add account art bogus=1
-Q create user name=u1 cluster=mete account=bio MaxJobs=2 qos=+fast fairshare=3
add user u1 account=bio
add user u1 account=geo
add user u2
add user u2 account=nope
add user u2 defaultaccount=geo
modify user u1 set maxjobs=3
modify user set maxwall=1-0 where name=u1 account=geo
modify user u4 set maxjobs=3
-Q modify user User=u1 where Cluster=mete set DefaultAccount=geo
modify user u1 set defaultaccount=sci
modify account sci set qos+=slow GrpTRES=node=2
-Q modify account bio where Cluster=mete set GrpSubmitJobs=0
-Q modify user where name=u1 cluster=mete account=bio set QOS-=fast
modify account sci set rawusage=0
modify account sci set GrpTRESMins=billing=-1 fairshare=2
modify account sci set qos=nope
modify account sci set defaultqos=fast
modify account sci
load file=loaded.cfg
delete user u1 account=geo
-Q delete user where name=u1 cluster=mete account=bio
-Q delete user where name=u1 cluster=mete account=bio
delete user u1 account=geo
remove user u2,u3
delete qos slow
-Q delete account where name=bio cluster=mete
delete account sci,art
delete account sci
"""


@pytest.mark.long
@pytest.mark.skipif(not sites.can_start_slurm(), reason="needs root and Slurm")
def test_sacctmgr_agrees_with_slurm():
    def outcome(site, line):
        result = site.run(f"sacctmgr -i {line}", check=False)
        # Slurm rewrites the settings that it echoes, and lists the associations that inherit a change.
        is_alike = not result.returncode and any(it in line for it in ("delete", "remove", "modify user", "modify qos"))
        words = sorted(result.stdout.split()) if is_alike else []
        return result.returncode, words, sorted(site.out(f"{ASSOCIATIONS}; {QOS}").splitlines())

    with sites.start_slurm(users=True) as slurm, sites.start_mete(users=True) as mete:
        mete.run("sacctmgr -i modify account root set qos=normal")
        for site in (slurm, mete):
            site.write("loaded.cfg", LOADED)
        outcomes = [(line, outcome(slurm, line), outcome(mete, line)) for line in COMMANDS.splitlines()]
    differences = [f"{line}\n  Slurm: {a}\n  mete:  {b}" for line, a, b in outcomes if a != b]
    assert not differences, "\n".join(differences)


@pytest.mark.long
@pytest.mark.skipif(not sites.can_start_slurm(), reason="needs root and Slurm")
@pytest.mark.parametrize("start", [sites.start_mete, sites.start_slurm])
def test_coldfront(start):
    python = installed("coldfront") / "bin/python"
    with start(users=True) as site:
        site.run(python, WORKFLOWS / "with_coldfront.py", timeout=300)


@pytest.fixture(scope="module")
def secure():
    """u2 is the coordinator of the account `lab`. Nobody has another grant in it."""
    with sites.start_mete(secure=True, batch_flags=["--all-roles"]) as site:
        for user in ("u1", "u2"):
            site.run(f"mete join $(mete token create -q user --name {user}) --state-dir {user}")
        site.run("""set -e
            mete policy add partition p cap.jobs=5
            mete policy set cluster default_partition=p default_time=1m
            sacctmgr -i add qos fast,slow
            sacctmgr -i add account uni qos=normal,slow
            sacctmgr -i add account lab,other parent=uni GrpTRES=cpu=4 MaxWall=60 GrpTRESMins=billing=6000
            sacctmgr -i add user tester account=lab,other
            sacctmgr -i add user u4 account=other
            sacctmgr -i add coordinator account=lab names=u2
            mete policy set user u4 allow_qos=normal
        """)
        yield site


def refusal(site, line, user=None):
    """Empty if the command succeeds."""
    result = site.run(line, env=user and {"METE_CREDENTIALS": str(site.directory / user)}, check=False)
    return result.stderr + result.stdout if result.returncode else ""


def test_coordinator_adds_and_removes(secure):
    submit = "sbatch -H -A team --wrap true"
    assert secure.out("sacctmgr -nP show account lab withcoord format=Account,Coordinators") == "lab|u2"
    assert not refusal(secure, "sacctmgr -i add account team parent=lab fairshare=3 GrpTRES=cpu=2", "u2")
    assert refusal(secure, submit, "u1")
    for removal in ("sacctmgr -i delete user u1", "mete policy remove role uni/lab/team --yes"):
        assert not refusal(secure, "sacctmgr -i add user u1 account=team MaxJobs=1 qos=slow", "u2")
        wait_until(lambda: not refusal(secure, submit, "u1"), "u1 to be admitted")
        assert not refusal(secure, removal, "u2")
        wait_until(lambda: refusal(secure, submit, "u1"), "u1 to be refused")
        assert "failed: Invalid account or account/partition" in refusal(secure, submit, "u1").splitlines()[0]
    # The role still has jobs, so it stays, closed even to its operator.
    assert "team" not in secure.out("sacctmgr -nP show account")
    assert "not open" in refusal(secure, "mete submit --role uni/lab/team -- true", "u2")


def test_operator_gains_nothing(secure):
    for change in ("add role uni/lab/sub budget=1h", "set role uni/lab cap.cpu=3", "add user u4 --role uni/lab"):
        assert not refusal(secure, f"mete policy {change}", "u2")
    before = secure.out("mete policy export")
    for change in [
        *(
            f"set role uni/lab {it}"
            for it in ["cap.cpu=4", "max_time=2h", "budget=101h", "budget_period=day", "account=x"]
        ),
        *(f"unset role uni/lab {it}" for it in ["cap", "cap.cpu", "max_time", "budget"]),
        *(
            f"set role uni/lab/sub {it}"
            for it in ["allow_qos+=fast", "band=production", "preemptible=no", "tolerate=x"]
        ),
        "set role uni/lab budget_since=2020-01-01",
        "set user u2 --role uni/lab allow_qos=fast",
        "set user u4 --role uni/lab allow_qos=slow",
        "set user u4 default_role=uni/lab",
        "add user u2 --role uni/other",
        "add role uni/new",
        "remove role uni/lab",
        "remove user u4",
        "set partition p state=down",
    ]:
        assert "DENIED" in refusal(secure, f"mete policy {change} --yes", "u2"), change
    assert "another role" in refusal(secure, "mete policy set role uni/lab/sub account=batch", "u2")
    for role in ("uni/lab/w account=root", "uni/lab/root"):
        assert "another account name" in refusal(secure, f"mete policy add role {role}", "u2")
    assert "its parent, uni" in refusal(secure, "sacctmgr -i modify account lab set GrpJobs=1 fairshare=9", "u2")
    assert "DENIED" in refusal(secure, "mete policy add user u1 --role uni/lab", "u1")
    assert secure.out("mete policy export") == before


def test_operator_captures_no_outsider(secure):
    def gets_default(user):
        assert not refusal(secure, f"mete policy add user {user} --role uni/lab", "u2")
        assert user in secure.out("sacctmgr -nP show assoc account=lab format=User").split()
        return f"[users.{user}]" in secure.out("mete policy export")

    for user in ("outsider", "root"):
        assert not gets_default(user)
        assert "submit elsewhere" in refusal(secure, f"mete policy set user {user} default_role=uni/lab", "u2")
    secure.run("mete policy set cluster allow_roles=uni")
    assert gets_default("newcomer")
    secure.run("mete policy unset cluster allow_roles && sacctmgr -i delete user outsider,root,newcomer")


def test_warnings():
    users, groups = "users that this machine does not know: usr1", "groups that this machine does not know: nosuch"
    with sites.start_mete() as site:
        node = site.out("sinfo -hN -o %N").split()[0]
        reserve = f"scontrol create reservation Nodes={node} Duration=10"
        for line, warning in [
            ("sacctmgr -i add qos debug,pt Flags=NoDecay,DenyOnLimit GrpTRESMins=billing=500", ""),
            (f"{reserve} StartTime=now+1days Groups=nosuch", groups),
            (f"{reserve} StartTime=now+2days Users=usr1", users),
            (f"mete calendar book class --nodes {node} --start now --duration 1h --users usr1", users),
            ("mete policy set user usr1 cap.jobs=1", users),
            ("mete policy remove user usr1", ""),
            ("mete policy add role chem allow_qos=pt default_qos=pt", ""),
            ("mete policy set role chem default_qos=debug", "allow_qos lacks the default_qos 'debug'"),
            ("mete policy add partition p allow_qos=debug default_qos=debug", ""),
            ("scontrol update PartitionName=p AllowGroups=nosuch", groups),
            ("sacctmgr -i delete qos debug", "partitions.p.allow_qos is empty"),
            ("mete policy add role chem/h account=physics", ""),
            ("! sacctmgr -i add account physics", "below 'chem', as role 'chem/h'"),
            ("! sacctmgr -i add account physics parent=chem", ""),
        ]:
            printed = site.run(line).stderr
            assert warning in printed if warning else not printed, line


def test_tier_is_shown_as_written(secure):
    secure.run("mete policy add qos urgent tier=50 && mete policy add partition quick tier=100")
    secure.run("mete policy set user hurried default_partition=quick default_qos=urgent")
    assert "100 (partition), then 50 (QOS)" in secure.out("mete policy show user hurried")
    secure.run("mete policy remove partition quick")


def test_import_into_new_cluster(secure):
    secure.write("old.conf", "NodeName=n1\nPartitionName=p Nodes=n1\nAccountingStorageEnforce=associations\n")
    dump = [
        "Cluster - 'old'",
        "Parent - 'root'",
        "Account - 'sci':Description='all science':Organization='campus'",
        "Parent - 'sci'",
        "Account - 'geo':Description='geo':Organization='sci'",
        "Parent - 'geo'",
        "User - 'u3':DefaultAccount='geo'",
    ]
    secure.write("old.dump", "\n".join(dump))
    imported = secure.run("mete policy import --slurm-conf old.conf --accounts old.dump")
    texts = [it for it in imported.stdout.splitlines() if it.startswith(("description", "organization"))]
    assert texts == ['description = "all science"', 'organization = "campus"']
    assert "all_roles" not in imported.stdout + imported.stderr
    secure.write("old.toml", imported.stdout)
    assert "all-roles" not in secure.out("mete policy apply -f old.toml --dry-run 2>&1")


def test_refusals_change_nothing(secure):
    before = secure.out("mete policy export")
    for setting in ("GrpWall=5", "GrpTRESMins=gres/gpu=5", "MaxTRES=energy=1", "MaxWall=120", "AdminLevel=Operator"):
        assert setting in refusal(secure, f"sacctmgr -i add user u3 account=lab MaxJobs=1 {setting}")
    for line in ("-i delete user name= account=lab", "-i delete account", "-ir delete user u4", "delete user u4"):
        assert refusal(secure, f"sacctmgr {line}")
    assert "Discarded" in secure.out("sacctmgr delete user u4", input="n\n")
    assert secure.out("sacctmgr dump mete && sacctmgr -i load mete.cfg") == " Nothing new added."
    assert secure.out("mete policy export") == before


def test_partition_and_job_updates(secure):
    def shows(columns, expected):
        wait_until(lambda: secure.out(f"squeue -h -j {job} -o {columns}") == expected, expected)

    secure.run("scontrol update PartitionName=p State=DOWN MaxTime=2:00:00")
    assert secure.out("sinfo -h -o %a,%l") == "down,2:00:00"
    job = secure.out("sbatch --parsable -A lab -D / -o /dev/null --wrap 'sleep 600'")
    shows("%r", "PartitionDown")
    assert "Invalid account" in refusal(secure, f"scontrol update job={job} account=nope")
    assert "denied" in refusal(secure, f"scontrol update job={job} account=other", "u2")
    secure.run(f"scontrol update job={job} account=other priority=0")
    shows("%a,%Q", "other,0")
    secure.run(f"scontrol update job={job} priority=100 && scontrol update PartitionName=p State=DRAIN")
    shows("%T", "RUNNING")
    assert "uni/other" in secure.out("mete task list -o json")
    wait_until(lambda: "inactive or drain" in refusal(secure, "sbatch -H --wrap true"), "the drain")
    for submit in ("sbatch --wrap true", "mete submit -- true"):
        assert "submit again" not in refusal(secure, submit)
    secure.run("scontrol update PartitionName=p State=UP")
    assert '[partitions.p]\nmax_time = "2h"\ncap = { jobs = 5 }' in secure.out("mete policy export")
