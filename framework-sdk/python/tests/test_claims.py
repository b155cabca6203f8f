"""Claim terms, slots and preemption, on simulated agents."""

import pytest
from recorder import Recorder, running, small

import mete
from mete.admin import Admin
from mete.testing import Cluster, wait_until

FOREVER = mete.Task("t", fake_runtime="1h")


@pytest.fixture(scope="module")
def cluster():
    with Cluster(agents=0, fake=3, fake_size="cpu=8,mem=16GiB,gpu/a100=2") as cluster:
        yield cluster


def test_gang_gets_distinct_gpus_and_cores(cluster):
    recorder = Recorder(FOREVER)
    with running(recorder) as session:
        session.want("c", mete.Claim(cores=2, memory="1GiB", gpus=1, gpu_model=["a100", "t4"], gang=6, barrier=True))
        runs = [it.run for it in recorder.reached("running", 6)]
        assert len({(run.node, gpu) for run in runs for gpu in run.resources.devices}) == 6
        assert len({(run.node, core) for run in runs for core in run.resources.cores}) == 12


def test_gang_of_two_claims(cluster):
    recorder, sets = Recorder(FOREVER), ["driver", "workers"]
    with running(recorder) as session:
        session.want_all({"driver": small(sets=sets), "workers": small(3, gang=3, sets=sets, spread="node:1")})
        assert len({it.run.node for it in recorder.reached("running", 4) if it.run.claim == "workers"}) == 3


def test_warns_of_claims_that_cannot_run(cluster, caplog):
    claims = {
        "rack": small(where="rack=r9"),
        "model": small(gpus=0.5, gpu_model="h100"),
        "vram": small(gpus=1, gpu_memory="1TB"),
        "pages": small(huge_pages={"1GiB": 1000}),
    }
    with running(Recorder()) as session:
        session.want_all(claims)
        for name in claims:
            wait_until(lambda name=name: f"claim {name} cannot run" in caplog.text, f"a warning about {name}")
        session.withdraw(*claims)
        assert session.idle


def test_suppressed_role_gets_no_offers_until_revived(cluster):
    recorder = Recorder(FOREVER)
    with running(recorder) as session:
        session.suppress()
        session.update_roles("dev", "batch")
        with pytest.raises(mete.InvalidError, match="2 roles"):
            session.want("c", small())
        session.want_all({role: small(role=role) for role in ("dev", "batch")})
        recorder.reached("running")
        assert [run.role for run in session.runs] == ["batch"]
        session.revive("dev")
        recorder.reached("running", 2)


def test_launches_that_exceed_one_message_all_run(cluster):
    class Bulky(Recorder):
        def offers(self, session, offers):
            for number, slot in enumerate(offers):
                slot.launch(mete.Task("t", fake_runtime=0.01, env={f"V{number}": "x" * 900_000}))

    recorder = Bulky()
    with running(recorder) as session:
        session.want("c", small(6, together="node"))
        recorder.reached("finished", 6)
        assert session.claims["c"].launched == 6


def test_preemption_cost(cluster):
    recorder = Recorder(mete.Task("costly", fake_runtime="1h", preemption_cost=mete.PreemptionCost()))
    with running(recorder) as session, Admin() as admin:
        session.want("c", small(1))
        run = recorder.reached("running")[0].run
        assert admin.task(run.task).HasField("preemption_cost")
        session.set_preemption_cost([run], mete.PreemptionCost(protected=True, priority=-3, group="g"))
        shown = cluster.run("task", "show", run.task).stdout
        assert "loses its work; priority -3; protected; ends with group g" in shown
        session.set_preemption_cost([run], None)
        assert not admin.task(run.task).HasField("preemption_cost")


@pytest.mark.parametrize("fields", [{"group": ""}, {"group": "g" * 257}, {"group": "a\n"}, {"priority": 2**31}])
def test_invalid_cost(fields):
    with pytest.raises(mete.InvalidError):
        mete.PreemptionCost(**fields)


def test_runs_are_owned_or_borrowed(cluster):
    recorder = Recorder(FOREVER)
    hint = cluster.run("quota", "set", "lab", "--guarantee", "cpu=4").stderr
    assert "--grace" not in hint
    with running(recorder, role="lab") as session:
        session.want("c", mete.Claim(cpus=4, count=2))
        recorder.reached("running", 2)
        marks = {(False, "lab"), (True, "")}
        wait_until(lambda: {(run.borrowed, run.owner) for run in session.runs} == marks, "both marks")
        for run in session.runs:
            word = "borrowed" if run.borrowed else "owned"
            task = f"{session.name}/{run.task}"
            assert word in cluster.run("task", "show", task).stdout
            assert f"{word}: " in cluster.run("why", "task", task).stdout
    cluster.run("quota", "set", "lab", "--guarantee", "cpu=0")


def test_suspension(cluster, tmp_path):
    def suspended():
        return [run.task for run in session.runs if run.suspended]

    def apply(policy):
        (tmp_path / "policy.toml").write_text(policy)
        cluster.run("policy", "apply", "-f", str(tmp_path / "policy.toml"), "--yes")

    borrower = Recorder(mete.Task("t", fake_runtime="1h", preemption_cost=mete.PreemptionCost(suspendable=True)))
    owner = Recorder(FOREVER)
    cluster.run("quota", "set", "guest")
    cluster.run("quota", "set", "host", "--guarantee", "cpu=4", "--grace", "1s")
    apply("[roles.guest]\nsuspend = true\n")
    with running(borrower, role="guest") as session, running(owner, role="host") as owning:
        session.want("c", mete.Claim(cpus=4, count=6))
        borrower.reached("running", 6)
        owning.want("c", mete.Claim(cpus=4))
        assert len(wait_until(suspended, "a suspended run")) == 1
        owning.kill(owner.reached("running")[0].run)
        wait_until(lambda: not suspended(), "the run to resume")
        assert [(run.attempt, run.phase) for run in session.runs] == [(1, mete.Phase.RUNNING)] * 6
    apply("[roles.guest]\nsuspend = false\n")
    cluster.run("quota", "set", "host", "--guarantee", "cpu=0")


def test_reclaim_notice_and_answers(cluster):
    borrower, owner = Recorder(FOREVER), Recorder(FOREVER)
    cluster.run("quota", "set", "owner", "--guarantee", "cpu=4", "--grace", "10m")
    with running(borrower) as session, running(owner, role="owner") as owning:
        session.want("c", mete.Claim(cpus=4, count=6, stop_time=1))
        borrower.reached("running", 6)
        owning.want("c", mete.Claim(cpus=4))
        notice = wait_until(lambda: borrower.notices, "a notice")[0]
        [victim] = notice.runs
        assert 60 < notice.within <= 600
        assert session.decline_reclaim(notice, "almost done") == [victim]
        elsewhere = next(run for run in session.runs if run.node != victim.node)
        [victim] = session.counter_reclaim(notice, [elsewhere.agent_id])
        [other] = [run for run in session.runs if run.node == elsewhere.node and run != victim]
        assert session.answer_reclaim(notice, [other]) == [other]
        session.kill(other)
        assert owner.reached("running")[0].run.node == other.node
