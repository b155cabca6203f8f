"""Budgets and prices with real daemons: what waits, what people see, and what survives a failure."""

import shutil
import socket
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection

import pytest
import sites
from mete.admin import Admin
from mete.testing import Cluster, wait_until
from test_monitoring import report

PRICES = """
[cluster]
default_partition = "cpu"
[partitions.cpu]
[partitions.fat]
billing = {{ cpu = {cpu}, mem = 0.5 }}
[qos.half]
billing_factor = 0.5
[qos.trial]
budget = "0h"
[roles.gpu]
budget_since = "{since}"
"""
HELD = "AssocGrpBillingMinutes"


def now(seconds=0):
    return (datetime.now(UTC) + timedelta(seconds=seconds)).isoformat()


def set_budget(site, rules, cpu=1):
    site.write("policy.toml", PRICES.format(cpu=cpu, since=site.since) + rules)
    site.run("mete policy apply -f policy.toml --yes")


def submit(site, options):
    return site.submit("sleep 600", "-A", "gpu", *options.split())


def start(site, options):
    job = submit(site, options)
    site.wait(job, "RUNNING")
    return job


def wait_for_reason(site, job, reason=HELD):
    wait_until(lambda: site.out(f"squeue -h -t PD -o %r -j {job}") == reason, reason)


def balance(site):
    return next(it for it in site.cluster.json("policy", "budgets", "--all") if it["name"] == "roles.gpu")


@pytest.fixture(scope="module")
def shared_site():
    if not sites.IS_ROOT:
        pytest.skip("simulated nodes need root")
    with sites.start_mete() as site:
        yield site


@pytest.fixture
def lab(shared_site):
    site = shared_site.in_new_directory()
    site.since = now()
    yield site
    site.cancel_all()


def test_job_waits_and_says_why(lab):
    set_budget(lab, 'budget = "1h"')
    array = submit(lab, "-t 55 --array=1-2")
    lab.wait(array, "PENDING,RUNNING")
    wait_for_reason(lab, array)
    assert "role 'gpu' has a budget of 1h" in lab.out(f"mete why job {array}")
    assert "of its budget of 1h left" in lab.out("mete status")
    assert "no role" in lab.run("mete policy budgets --role typo", check=False).stderr
    assert "no time limit, so it waits" in lab.run("sbatch -A gpu --wrap true").stderr
    assert "--reuse" in lab.run("mete submit --role gpu --array 1-4 --reuse 2 -- true", check=False).stderr
    assert lab.out("sshare -nP -A gpu -o GrpTRESMins").split() == ["billing=60"]
    assert "GrpTRESMins=billing=60(0)" in lab.out("scontrol show assoc_mgr accounts=gpu")
    with Admin(lab.cluster.address) as admin:
        assert [it.left_ms for it in admin.budgets(role="gpu")] == [0, 5 * 60_000]
    wait_for_reason(lab, submit(lab, "-t 1 -q trial"), "QOSGrpBillingMinutes")
    set_budget(lab, 'budget = "2h"')
    lab.wait(array, "RUNNING")


def test_longer_limits_need_hours(lab):
    set_budget(lab, 'budget = "1h"')
    jobs = [start(lab, "-t 10") for _ in range(2)]
    answer = lab.run("mete", "batch", "set", *jobs, "--time", "40m", check=False)
    assert "would pass the budget of role 'gpu'" in answer.stdout + answer.stderr
    assert lab.run(f"scontrol update job={jobs[1]} timelimit=UNLIMITED", check=False).returncode == 1
    assert balance(lab)["left_ms"] == 10 * 60_000


def test_unlimited_job_is_not_charged_the_default(lab):
    set_budget(lab, 'budget = "1h"\ndefault_time = "10m"')
    changed = submit(lab, "-H")
    lab.run(f"scontrol update job={changed} timelimit=UNLIMITED")
    lab.run(f"scontrol release {changed}")
    for job in changed, submit(lab, "-t 0"), submit(lab, "-t 0 -N 2"):
        wait_for_reason(lab, job)
        assert lab.out(f"squeue -h -o %l -j {job}") == "UNLIMITED"
    native = lab.out("mete submit --role gpu --cpus 1 --hold -- sleep 600")
    answer = lab.run(f"mete batch set {native} --time 0", check=False)
    assert "release it first" in answer.stdout + answer.stderr
    lab.run(f"mete batch release {native}")
    wait_until(lambda: balance(lab)["left_ms"] == 50 * 60_000, "the default to be set aside")


def test_notes_at_submission(lab):
    def note(options):
        return lab.run(f"sbatch -H -A gpu -t 60 --wrap true {options}").stderr

    rules = 'budget = "1h"\nover_budget = "spill"\n[partitions.free]\nbilling = {}\n[qos.firm]\npreemptible = false'
    set_budget(lab, rules, cpu=9)
    assert "budget" not in note("-p fat,free")
    assert "at least 2h, so it runs as best-effort" in note("-p fat,cpu -c 2")
    assert "at least 5h" in note("-c 2 : -A gpu -c 3")
    assert "needs at least" in note("--exclusive")
    assert "cannot be preempted, so it waits" in note("-c 2 -q firm")


def test_longer_limit_of_two_nodes_just_fits(lab):
    set_budget(lab, 'budget = "24m"')
    job = start(lab, "-t 10 -N 2")
    for minutes in 11, 9, 12:
        lab.run(f"scontrol update job={job} timelimit={minutes}")
        assert balance(lab)["left_ms"] == (24 - 2 * minutes) * 60_000


def test_role_without_budget_can_be_closed(lab):
    set_budget(lab, 'budget = "0h"')
    lab.run("srun -A batch true")
    lab.run("mete policy set cluster deny_roles=batch")
    assert "batch" in lab.run("sbatch -A batch --wrap true", check=False).stderr


@pytest.mark.parametrize("holders", [False, True])
def test_metrics_name_users_only_if_allowed(holders):
    def scrape():
        with closing(HTTPConnection(address, timeout=30)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode()

    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    with Cluster(agents=0, roles=["lab"], settings={"metrics": address, "metrics_holders": holders}) as cluster:
        tables = ["roles.lab", "qos.low", "users.user1", "roles.lab.users.user2"]
        (cluster.directory / "policy.toml").write_text("".join(f'[{it}]\nbudget = "1h"\n' for it in tables))
        cluster.run("policy", "apply", "-f", "policy.toml", "--yes")
        wait_until(lambda: "budget_limit" in scrape(), "the budgets")
        text = scrape()
    for table in tables if holders else tables[:2]:
        for name, seconds in {"limit": 3600, "spent": 0, "left": 3600}.items():
            assert f'budget_{name}_seconds{{table="{table}"}} {seconds}.0\n' in text
    assert ("user1" in text or "user2" in text) == holders


def test_renewal_starts_waiting_job(lab):
    set_budget(lab, 'budget = "1h"')
    lab.run("srun -A gpu -t 60 true")
    job = submit(lab, "-t 60")
    wait_for_reason(lab, job)
    lab.since = now(2)
    set_budget(lab, 'budget = "1h"')
    lab.wait(job, "RUNNING")


def test_work_beyond_budget_spills(lab):
    set_budget(lab, 'budget = "5h"\nover_budget = "spill"')
    array = start(lab, "-t 60 -c 4 --array=1-3")
    assert balance(lab)["left_ms"] == 3_600_000
    # The cluster is full, so a job within the budget must preempt.
    lab.run("mete quota set gpu --grace 1s --min-runtime 0")
    start(lab, "-t 10")
    assert lab.state(f"{array}_1") == "RUNNING"


def test_reports_agree_with_sacct(lab):
    set_budget(lab, 'budget = "100.5h"', cpu=100)
    # Each node alone would be rounded down to 100.
    job = start(lab, "-t 60 -p fat -q half -N 2 --mem 1G")
    assert balance(lab)["left_ms"] <= 1
    set_budget(lab, 'budget = "100.5h"', cpu=7)
    lab.cluster.restart("batch")
    wait_until(lambda: balance(lab)["spent_ms"] > 300_000, "three seconds of the job")
    lab.cancel_all()
    tres, elapsed = lab.out(f"sacct -nPX -j {job} -o AllocTRES,ElapsedRaw").split("|")
    assert "billing=201," in tres
    rows = {it["name"]: it for it in lab.cluster.json("usage", "report", "--by", "partition,qos")}
    seconds = rows["fat half"]["billed_hours"] * 3600
    assert seconds / 201 == pytest.approx(rows["fat half"]["cpu_hours"] * 1800, rel=0.01)
    assert seconds / 201 == pytest.approx(int(elapsed), abs=5)
    assert balance(lab)["spent_ms"] == pytest.approx(seconds * 500, abs=1)
    [[total]] = report(lab, "-T billing cluster utilization format=Allocated")
    assert int(total) == pytest.approx(sum(it["billed_hours"] for it in rows.values()) * 3600, abs=1)


@pytest.mark.long
@pytest.mark.skipif(not sites.IS_ROOT, reason="simulated nodes need root")
def test_balance_survives_failures(tmp_path):
    path = tmp_path / "history.db"
    with sites.start_mete(masters=3, batch_flags=[f"--history-database={path}"]) as lab:
        lab.since = now()
        set_budget(lab, 'budget = "1h"')
        with closing(sqlite3.connect(path, timeout=60)) as history:
            history.execute("BEGIN EXCLUSIVE")
            lab.run("srun -A gpu -t 1 true")
            wait_until(lambda: balance(lab)["set_aside_ms"] == 0, "the end of the job")
            spent = balance(lab)["spent_ms"]
            assert spent > 0
            lost, held = start(lab, "-t 20 -w n1,n2 --no-requeue"), submit(lab, "-t 20")
            wait_for_reason(lab, held)
        lab.cluster.kill_leader()
        lab.cluster.leader()
        wait_for_reason(lab, held)
        assert balance(lab)["left_ms"] == 20 * 60_000 - spent
        lab.run(f"scancel {held}")

        wait_until(lambda: balance(lab)["spent_ms"] > spent + 20_000, "ten seconds of the job")
        lab.cluster.kill("n2")
        lab.run("mete node rm n2 --yes")
        lab.wait(lost, "NODE_FAIL")
        assert "billing" not in lab.out(f"sacct -nPX -j {lost} -o AllocTRES")
        assert spent <= balance(lab)["spent_ms"] < spent + 5_000


@pytest.mark.long
def test_suspended_job_is_not_billed(lab):
    set_budget(
        lab,
        'budget = "100h"\n[qos.low]\nband = "spill"\nsuspend = true\n[qos.free]\nbilling = {}',
    )
    lab.run("mete quota set gpu --grace 1s --min-runtime 0")
    victim = start(lab, "-t 60 -c 4 -w n1 -q low")
    urgent = start(lab, "-t 1 -c 4 -w n1 -q free")
    lab.wait(victim, "SUSPENDED")
    paused = balance(lab)
    assert balance(lab) == paused
    lab.run(f"scancel {urgent}")
    wait_until(lambda: balance(lab)["spent_ms"] > paused["spent_ms"], "the job to resume")
    assert balance(lab)["left_ms"] == paused["left_ms"] == 96 * 3_600_000


@pytest.mark.long
@pytest.mark.skipif(not sites.IS_ROOT, reason="simulated nodes need root")
def test_balance_survives_restore():
    with sites.start_mete() as lab:
        lab.since = now()
        set_budget(lab, 'budget = "1h"')
        running, held = start(lab, "-t 40"), submit(lab, "-t 40")
        wait_for_reason(lab, held)
        before, state = balance(lab), lab.cluster._state / "m1"
        lab.run("mete admin snapshot save backup")
        lab.cluster.kill("m1")
        shutil.rmtree(state)
        lab.run(f"mete admin snapshot restore backup --state-dir {state} --hold=false")
        lab.cluster.restart("m1")
        lab.cluster.restart("batch")
        wait_for_reason(lab, held)
        assert lab.state(running) == "RUNNING"
        assert balance(lab)["left_ms"] == before["left_ms"] == 20 * 60_000
        lab.run(f"scancel {running}")
        lab.wait(held, "RUNNING")
        assert 0 < balance(lab)["left_ms"] < 20 * 60_000 - before["spent_ms"]
