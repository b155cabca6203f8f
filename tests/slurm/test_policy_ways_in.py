"""Every rule of the site policy that refuses work, against every way of making or changing a job."""

import uuid
from dataclasses import dataclass

import mete
import pytest
import sites
from mete.batch import Batch
from mete.testing import wait_until

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore::mete.admin.ServerWarning")]

# The second is an operator of the role `lab`.
PEOPLE = ("u1", "u2")
BASE = """
cluster.default_partition = "open"
partitions.open = {}
partitions.p.priority = 0
qos.q.priority = 0
"""


@dataclass(frozen=True)
class Rule:
    """Refuses a job of the role lab, partition p and QOS q, with one CPU for an hour, and the `feature`."""

    key: str
    value: str
    table: str = "partitions.p"
    feature: str = ""


RULES = [
    Rule("allow_users", '["u3"]'),
    Rule("allow_groups", '["phys"]'),
    Rule("allow_roles", '["batch"]'),
    Rule("allow_partitions", '["open"]', "qos.q"),
    Rule("allow_qos", "[]"),
    Rule("allow_tolerations", "[]", feature="tolerate"),
    Rule("deny_users", '["u1", "u2"]'),
    Rule("deny_groups", '["chem"]'),
    Rule("deny_roles", '["lab"]'),
    Rule("deny_qos", '["q"]'),
    Rule("max_time", '"30m"'),
    Rule("min_job", "{ cpu = 2 }"),
    Rule("max_job", "{ mem = '32MiB' }"),
    Rule("max_per_node", "{ mem = '32MiB' }"),
    Rule("max_array_index", "1", feature="array"),
    Rule("preemptible", "true", feature="no_reclaim"),
    Rule("band", '"spill"', feature="no_reclaim"),
    Rule("cap", "{ queued = 1 }", feature="array"),
    Rule("cap_per_user", "{ queued = 1 }", feature="array"),
    Rule("cap_per_role", "{ queued = 1 }", feature="array"),
]
FLAGS = {"": "", "tolerate": "--tolerate spot", "array": "--array 0-2", "no_reclaim": "--no-reclaim"}
OPTIONS = {"": {}, "tolerate": {"tolerate": ["spot"]}, "array": {"array": "0-2"}, "no_reclaim": {"no_reclaim": True}}
NATIVE = "--role lab --qos q --time 1h --cpus 1 --memory 64MiB"
SLURM = "-A lab -p p -q q -t 60 --mem 64M"


@pytest.fixture(scope="module")
def cluster():
    with sites.start_mete(secure=True, roles=["lab"]) as site:
        site.run("mete quota set lab --guarantee cpu=2")
        for user, rank in zip(PEOPLE, ("user", "operator"), strict=True):
            site.run(f"mete access grant {rank} --user {user} --role lab")
            site.run(f"mete join $(mete token create -q user --name {user} --group chem) --state-dir {user}")
        yield site


def apply(site, rule=""):
    """Returns when the batch framework has the policy too."""
    mark = uuid.uuid4().hex
    site.write("policy.toml", f"{BASE}qos.m{mark} = {{}}\n{rule}")
    site.run("mete policy apply -f policy.toml --yes")
    wait_until(lambda: not site.run(f"sbatch --test-only -q m{mark} --wrap true", check=False).returncode, "the policy")


class Launcher(mete.Framework):
    def offers(self, session, offers):
        for slot in offers:
            slot.launch(mete.Task("t", ["sleep", "600"], time_limit="1h"))


class Person:
    def __init__(self, site, name, feature):
        self.site, self.feature = site, feature
        self.credentials = str(site.directory / name)

    def run(self, line):
        return self.site.run(line, env={"METE_CREDENTIALS": self.credentials}, check=False)

    def refusal(self, line):
        """Empty if the command succeeds."""
        result = self.run(line)
        return result.stderr if result.returncode else ""

    def held(self, partition):
        result = self.run(f"mete submit -q --hold {NATIVE} --partition {partition} {FLAGS[self.feature]} -- true")
        assert not result.returncode, result.stderr
        return result.stdout.strip()

    def commands(self):
        """The command of each way in. Those that change a job get one first."""
        flags = FLAGS[self.feature]
        native = f"{NATIVE} --partition p {flags}"
        moved, updated, released, requeued = map(self.held, ["open", "open", "p", "p"])
        assert not self.refusal(f"mete batch cancel {requeued} --yes")
        ways = {
            "submit": f"mete submit --hold {native} -- true",
            "run": f"mete run {native} -- true",
            "script": f"mete submit --hold {flags} script.sh",
            "job file": f"mete submit --hold {NATIVE} {flags} job.toml -- true",
            "set": f"mete batch set {moved} --partition p",
            "scontrol": f"scontrol update job={updated.split('-')[-1]} partition=p",
            "release": f"mete batch release {released}",
            "requeue": f"mete batch requeue {requeued} --yes",
        }
        self.site.write("script.sh", f"#!/bin/sh\n#SBATCH {SLURM}\ntrue\n")
        self.site.write("job.toml", "partition = 'p'")
        if self.feature in ("", "array"):
            ways["sbatch"] = f"sbatch -H {SLURM} {flags} --wrap true"
        if self.feature != "array":
            ways["reuse"] = f"mete submit --hold --array 0 --reuse 1 {native} -- true"
        if not self.feature:
            ways |= {it: f"{it} {SLURM} true" for it in ("srun", "salloc")}
        return ways

    def python(self):
        with Batch() as batch:
            shape = {"role": "lab", "partition": "p", "qos": "q", "cpus": 1, "memory": "64MiB"}
            batch.submit(["true"], hold=True, time_limit="1h", **shape, **OPTIONS[self.feature])

    def framework(self):
        claim = mete.Claim(cpus=1, memory="64MiB", partition="p", qos="q", expected_runtime="1h", **OPTIONS[self.feature])
        with mete.start(Launcher(), name=uuid.uuid4().hex, role="lab") as session:
            try:
                session.want("c", claim)
                wait_until(lambda: session.closed or any(it.phase == "running" for it in session.runs), "a task")
                if session.closed:
                    session.wait()  # Raises the refusal of the launch.
            finally:
                if not session.closed:
                    session.teardown(timeout=60)

    def refusals(self, commands, monkeypatch):
        found = {way: self.refusal(line) for way, line in commands.items()}
        for name, value in (self.site.cluster.variables | {"METE_CREDENTIALS": self.credentials}).items():
            monkeypatch.setenv(name, value)
        for call in [self.python, *([] if self.feature == "array" else [self.framework])]:
            try:
                call()
                found[call.__name__] = ""
            except mete.PolicyError as error:
                found[call.__name__] = str(error)
        return found


@pytest.mark.parametrize("name", PEOPLE)
@pytest.mark.parametrize("feature", FLAGS)
def test_every_way_is_open_without_rules(cluster, monkeypatch, name, feature):
    apply(cluster)
    person = Person(cluster, name, feature)
    assert {way: it for way, it in person.refusals(person.commands(), monkeypatch).items() if it} == {}
    cluster.cancel_all()


@pytest.mark.parametrize("name", PEOPLE)
@pytest.mark.parametrize("rule", RULES, ids=lambda it: it.key)
def test_rule_closes_every_way(cluster, monkeypatch, rule, name):
    apply(cluster)
    person = Person(cluster, name, rule.feature)
    commands = person.commands()
    if "queued" in rule.value:
        del commands["release"]  # A held job is queued already.
    apply(cluster, f"{rule.table}.{rule.key} = {rule.value}")
    found = person.refusals(commands, monkeypatch)
    cluster.cancel_all()
    assert {way: it for way, it in found.items() if f"{rule.table}." not in it} == {}


@pytest.mark.parametrize("rule", ['max_time = "1h"', "users_extend_time = false"])
@pytest.mark.parametrize("table", ["cluster", "partitions.p", "qos.q", "roles.lab"])
def test_operator_waives_only_the_roles_rules(cluster, table, rule):
    apply(cluster, f"{table}.{rule}")
    user, operator = (Person(cluster, it, "") for it in PEOPLE)
    for owner in (user, operator):
        extend = f"mete batch set {owner.held('p')} --time 2h"
        assert user.refusal(extend)
        assert bool(operator.refusal(extend)) == (table != "roles.lab")
        cluster.run(extend)
    cluster.cancel_all()
