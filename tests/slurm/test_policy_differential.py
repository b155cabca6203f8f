"""Gives Slurm and mete the same configurations and submissions, and compares what they decide.

Each directory in `policies` has the rules of a slurm.conf, the commands of sacctmgr that create its
accounts, and submissions: a user and sbatch's options per line. Jobs stay until the next empty line.
In each paragraph of `orders`, the first job fills a node and the others queue for it.
mete imports the files that the running Slurm reads and writes.
"""

import itertools
import re

import pytest
import sites
from mete.testing import wait_until
from test_status_json import document, leaves

pytestmark = [pytest.mark.long, pytest.mark.skipif(not sites.can_start_slurm(), reason="needs root and Slurm")]

POLICIES = sites.HERE / "policies"
JOB = ("--parsable", "-D/", "-o/dev/null", "--wrap=sleep 600")
# No submission has to wait for a free node, so these reasons pass.
TRANSIENT = {"None", "Resources", "Priority"}
FILES = ("slurm.conf", "accounts", "submissions")
VIEWS = [
    "sinfo",
    "sinfo -a -o '%P %a %l %L %s %g %B %N'",
    "sinfo -aN",
    r"scontrol -ao show partition | grep -oP '\b(PartitionName|Deny\w+|AllowQos|M..(Time|Nodes)|State|JobDefaults=D)\S*'",
    r"scontrol -ao show partition | grep -oP '\b(PriorityTier|ReqResv)=\S*'",
    "scontrol show config | grep -E '^(JobDefaults|JobRequeue|JobFileAppend|KillOnBadExit)'",
]
ACCOUNT_VIEWS = [
    "sacctmgr -P show qos normal,long,debug,large format=Name,GrpTRES,MaxTRES,MaxTRESPerNode,MaxWall,MinTRES",
    "sacctmgr show qos normal,long,debug,large format=Name,MaxTRESPU,MaxJobsPU,MaxSubmitPU,MaxTRESPA",
    "sacctmgr -P show assoc user=u1,u2,u3,u4 format=Account,User,MaxJobs,QOS,DefaultQOS",
    "sacctmgr -P show assoc account=life,genomics,imaging,course format=Account,User,Share,GrpTRES,GrpSubmit",
    "sacctmgr -P show assoc account=life withsubaccounts format=Account,User",
    "sacctmgr show user u1,u2,u3 format=User,DefaultAccount",
    "sacctmgr -P show assoc account=imaging format=Account,User,MaxWall,ParentName",
    "sshare -UP -o Account,User,RawShares,NormShares",
]
OWN_VIEWS = {"accounts": ACCOUNT_VIEWS, "university": ["sacctmgr -P show qos format=Name,Priority"]}
# The manual lists these.
DIFFERENCES = {
    "u1 -p night": "Slurm takes the QOS's maximum as the default time, and then refuses it; mete takes the lowest",
    "u2 -p batch,interactive --qos=debug": "Slurm keeps the DefaultTime of the first, wherever the job starts",
    "u1 -p shared -G1 --qos=nosuch": "unless Slurm enforces QOS, it runs the job without any, and without their limits",
}


def describe(site, job):
    """The job's settings once it runs or has a lasting reason to wait."""
    record = site.out("scontrol", "-o", "show", "job", job).splitlines()[0]
    record = dict(it.split("=", 1) for it in record.split() if "=" in it)
    # Slurm's backfill gives a year to the jobs without a limit that it happens to start.
    record["TimeLimit"] = record["TimeLimit"].replace("365-00:00:00", "UNLIMITED")
    keys = ["JobState", "Reason", "Partition", "TimeLimit", "Requeue"]
    if record["JobState"] == "RUNNING":
        keys += ["NumNodes", "NumCPUs", "AllocTRES"]
    elif record["Reason"] in TRANSIENT:
        return None
    if site.has_accounts:
        keys += ["Account", "QOS"]
    return {key: record[key] for key in keys}


def eligible_nodes(user, options):
    """The sets of nodes that the job could be asked to run on."""
    count = next((int(it[2:]) for it in options if it.startswith("-N")), 1)
    sets = map(",".join, itertools.combinations(sites.NODES, count))
    return [
        it for it in sets if not user.run("sbatch", "--test-only", *options, "-w", it, *JOB, check=False).returncode
    ]


def decide(site, line):
    name, *options = line.split()
    user = site.as_user(name)
    nodes = [] if "-w" in options else eligible_nodes(user, options)
    result = user.run("sbatch", *options, *JOB, check=False)
    if result.returncode:
        # mete's own sentence has no such prefix, and it omits a remark of Slurm's about the size of nodes.
        errors = [it for it in result.stderr.splitlines() if it.startswith("sbatch: error: ")]
        errors = [it for it in errors if "Memory specification can not be satisfied" not in it]
        return {"exit": result.returncode, "errors": errors}
    job = wait_until(lambda: describe(site, result.stdout.strip()), f"a decision on `{line}` under {site.name}")
    return job | ({"eligible": nodes} if job["JobState"] == "RUNNING" else {})


def decide_all(site, submissions):
    decisions = {}
    for number, line in enumerate(submissions.splitlines(), 1):
        if line:
            decisions[f"{number}: {line}"] = decide(site, line)
        else:
            site.cancel_all()
    site.cancel_all()
    return decisions


def start_order(site, lines):
    """The order in which jobs get a node that each of them fills, once the first has given it up."""
    jobs = {}
    for line in lines:
        name, *options = line.split()
        job = site.as_user(name).out("sbatch", "-w", "n1", "-c4", "-t10", *options, *JOB)
        jobs[job] = line
        if len(jobs) == 1:
            site.wait(job, "RUNNING")
    order = []
    while jobs:
        job = wait_until(lambda: site.out("squeue -ah -t R -o %i"), f"the next start under {site.name}")
        order.append(jobs.pop(job))
        site.run("scancel", job)
        site.wait(job)
    return order


def order_all(site, path):
    paragraphs = path.read_text().split("\n\n") if path.exists() else []
    return {f"order: {at}": start_order(site, it.splitlines()) for at, it in enumerate(paragraphs, 1)}


def show_all(site, views):
    """The lines that each user sees. mete sorts partitions and accounts by name."""
    return {f"{user}: {it}": sorted(site.as_user(user).out(it).splitlines()) for it in views for user in ("u1", "u4")}


def import_policy(slurm, mete):
    """Imports and applies the configuration of the running Slurm."""
    slurm.run("scontrol show config >config.txt")
    options = ["--slurm-conf", slurm.env["SLURM_CONF"], "--job-ids", slurm.directory / "config.txt"]
    if slurm.has_accounts:
        slurm.run("sacctmgr dump mete file=accounts.dump && sacctmgr -P show qos >qos.txt")
        options += ["--accounts", slurm.directory / "accounts.dump", "--qos", slurm.directory / "qos.txt"]
    mete.write("policy.toml", mete.out("mete", "policy", "import", *options))
    mete.run("mete policy apply -f policy.toml --yes")


@pytest.mark.parametrize("name", sorted(it.name for it in POLICIES.iterdir()))
def test_policies_decide_as_under_slurm(name):
    rules, accounts, submissions = ((POLICIES / name / it).read_text() for it in FILES)
    with sites.start_slurm(rules, accounts, users=True) as slurm, sites.start_mete(users=True, roles=[]) as mete:
        slurm.has_accounts = mete.has_accounts = bool(accounts)
        import_policy(slurm, mete)
        views = VIEWS + OWN_VIEWS.get(name, [])
        expected, found = (
            show_all(it, views) | decide_all(it, submissions) | order_all(it, POLICIES / name / "orders")
            for it in (slurm, mete)
        )
    different = {key: (it, found[key]) for key, it in expected.items() if it != found[key]}
    for key, (under_slurm, under_mete) in different.items():
        print(f"{key}\n  Slurm: {under_slurm}\n  mete:  {under_mete}")
    assert {key.partition(": ")[2] for key in different} == DIFFERENCES.keys() & submissions.splitlines()


DOCUMENTS = [
    *(f"show {it}{more}" for it in ("account imaging", "user u2") for more in ("", " withassoc withcoord")),
    *(f"show assoc account={it}" for it in ("imaging", "course user=u3")),
    *(f"show qos {it}" for it in ("normal", "long", "debug", "large", "testing")),
    "show account nosuch",
    "show wckey",
    "ping",
]
# Only their types are compared: mete has no ids, and the others depend on the site.
UNEQUAL = re.compile(r"(\d\.id|users.0.default.qos|latency|hostname|description|organization)$")


def test_sacctmgr_documents_are_slurms():
    def read(site, line):
        found = document(site, f"sacctmgr {line}")
        del found["meta"]
        for it in found.get("associations", []):
            it["qos"].sort()
            if it["account"] == "course":
                # Each of its QOS has a MaxWall, which overrides this one. So the import leaves it out.
                del it["max"]["jobs"]["per"]["wall_clock"]
        return {path: type(it) if UNEQUAL.search(path) else it for path, it in leaves(found).items()}

    rules, accounts, _ = ((POLICIES / "accounts" / it).read_text() for it in FILES)
    with sites.start_slurm(rules, accounts, users=True) as slurm, sites.start_mete(users=True, roles=[]) as mete:
        slurm.has_accounts = True
        import_policy(slurm, mete)
        for line in DOCUMENTS:
            assert read(mete, line) == read(slurm, line), line
