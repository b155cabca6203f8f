"""The framework API, with a real agent."""

import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from recorder import Recorder, running, small

import mete
from mete.testing import Cluster, wait_until


@pytest.fixture(scope="module")
def cluster():
    with Cluster(cpus=2) as cluster:
        yield cluster


def test_reports_exit_labels_ports_and_logs(cluster):
    script = "echo $WORD $METE_PORTS; pwd; printf oops >&2; exit 3"
    recorder = Recorder(mete.Task("t", ["sh", "-c", script], env={"WORD": "hi"}, cwd="/", labels={"part": "7"}))
    with running(recorder) as session:
        session.want("c", small(ports=1))
        [end] = recorder.reached("failed")
        assert (end.exit_code, end.reason, end.run.labels, end.run.node) == (3, "EXIT_CODE", {"part": "7"}, "n1")
        assert list(session.logs(end.run, stream="stdout")) == [f"hi {end.run.resources.ports[0]}", "/"]
        assert list(session.logs(end.run, stream="stderr")) == ["oops"]
        assert session.idle


def test_launch_on_the_offer_of_a_changed_claim_is_refused(cluster):
    refusals = []

    class Grows(Recorder):
        def offers(self, session, offers):
            session.want("c", mete.Claim(cpus=0.5, memory="64MiB"))
            super().offers(session, offers)

        def refused(self, session, run, error):
            refusals.append(error.code)

    with running(recorder := Grows()) as session:
        session.want("c", small())
        [started] = recorder.reached("running")
        assert (started.run.resources.cpus, refusals) == (0.5, ["OFFER_RESCINDED"])


def test_successor_takes_over_runs_counts_and_unacknowledged_updates(cluster):
    class NeverHandlesEnds(Recorder):
        def update(self, session, update):
            super().update(session, update)
            if update.terminal:
                raise OSError("disk full")

    first, second = NeverHandlesEnds(), Recorder()
    with running(first) as old:
        old.want("c", small(2))
        killed, kept = (it.run for it in first.reached("running", 2))
        assert list(old.kill(killed, mete.Run("unknown"))) == [mete.Run("unknown")]
        first.reached("killed")
        old._calls.flush(60)
        with running(second, name=old.name) as new:
            with pytest.raises(mete.SupersededError):
                old.wait(60)
            with pytest.raises(mete.SupersededError):
                old.kill(kept)
            assert second.reached("killed") == second.seen
            new.want("c", small(2))
            assert (new.runs, new.wanted, new.incarnation) == ([kept], 0, 2)
            new.want_remaining("c", small(), 1)
            second.reached("running")
            assert new.claims == {"c": mete.ClaimStatus(count=3, launched=3)}


def test_failed_update_is_redelivered_in_order_without_blocking_others(cluster):
    released = threading.Event()

    class Stuck(Recorder):
        def update(self, session, update):
            if update.task == "t-1-1" and not released.is_set():
                raise OSError("not yet")
            super().update(session, update)

    recorder = Stuck(mete.Task("t", ["true"]))
    with running(recorder) as session:
        session.want("c", small(2))
        recorder.reached("finished")
        assert not session.idle
        released.set()
        recorder.reached("finished", 2)
        sequences = [it.sequence for it in recorder.seen if it.task == "t-1-1"]
        assert sequences == sorted(set(sequences)) and len(sequences) > 1


def test_unused_slot_returns_and_a_kill_follows_its_launch(cluster):
    class Hesitant(Recorder):
        skipped = None

        def offers(self, session, offers):
            [slot] = offers.slots("c")
            if self.skipped:
                session.kill(slot.launch(self.task, id="mine", attempt=2))
            self.skipped = self.skipped or slot

    recorder = Hesitant()
    with running(recorder) as session:
        session.want("c", small())
        assert recorder.reached("killed")[0].run == mete.Run("mine", 2)
        with pytest.raises(mete.InvalidError, match="has returned"):
            recorder.skipped.launch(recorder.task)


@pytest.mark.parametrize(
    ("claim", "task", "message"),
    [
        (small(align="shelf"), None, "align"),
        (small(), "true", "expected a mete.Task"),
        (small(), mete.Task("t", ["true"], user="two words"), "user"),
    ],
)
def test_mistake_ends_the_run(cluster, claim, task, message):
    recorder = Recorder(task)
    recorder.connected = lambda session: session.want("c", claim)
    with running(recorder, ephemeral=True) as session, pytest.raises(mete.InvalidError, match=message):
        session.wait(60)


def test_store_from_many_threads(cluster):
    def increment(_):
        while True:
            value, revision = store.read("n")
            try:
                return store.write({"n": str(int(value or 0) + 1)}, expected={"n": revision})
            except mete.ConflictError:
                pass

    with running(Recorder()) as session, ThreadPoolExecutor(4) as pool:
        store = session.store
        list(pool.map(increment, range(20)))
        assert store.pop("n") == b"20" and "n" not in store
        with pytest.raises(mete.InvalidError):
            store["big"] = bytes(20 << 20)
        for prefix in "abc":
            store.write({f"{prefix}/{n}": b"" for n in range(400)})
        assert (len(store), len(store.scan("b/"))) == (1200, 400)


def test_tick_and_removal_by_an_operator(cluster):
    class Closing(mete.Framework):
        def tick(self, session):
            session.close()

    mete.run(Closing(), name="ticking", role="dev", tick=0.01)
    with running(Closing(), name="ticking") as session:
        session.wake()
        session.wait(60)
    with pytest.raises(mete.TornDownError), running(Closing(), name="ticking") as session:
        cluster.run("framework", "rm", "ticking", "--yes")
        wait_until(lambda: session.closed, "the session's end")


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, -signal.SIGINT), (signal.SIGTERM, 143)])
def test_signal_leaves_tasks_running(cluster, number, code):
    # A shell starts background jobs with SIGINT ignored.
    script = "import signal; signal.signal(2, signal.default_int_handler)\n"
    script += (Path(__file__).parents[1] / "examples/hello.py").read_text()
    process = cluster.spawn(sys.executable, "-c", script, "sleep", "600", stdout=subprocess.PIPE)
    task = next(line for line in process.stdout if "running" in line).split()[0]
    process.send_signal(number)
    assert process.wait(60) == code
    with running(Recorder(), name="hello") as session:
        assert mete.Run(task) in session.runs


@pytest.mark.parametrize("gang", [0, 2])
def test_launches_in_flight_get_no_second_slot(cluster, monkeypatch, gang):
    def busy(*_):
        raise mete.UnavailableError("BUSY", "delays every call")

    class Delayed(Recorder):
        def offers(self, session, offers):
            monkeypatch.setattr(session._calls, "_begin", busy)
            super().offers(session, offers)

    recorder = Delayed()
    with running(recorder) as session:
        session.want("c", small(2, gang=gang))
        wait_until(lambda: session._calls._queue, "the accept")
        # On a new stream, the master offers the same demand again.
        session._link.drop(session._link.stream, mete.UnavailableError("UNREACHABLE", "cut"))
        wait_until(lambda: len(session._calls._queue) > 1, "an answer to the second offer")
        runs, recorder.__class__ = session.runs, Recorder
        monkeypatch.delattr(session._calls, "_begin")
        assert len(runs) == 2
        recorder.reached("running", 2)


def test_warns_once_about_ignored_offers(cluster, caplog, monkeypatch):
    class Ignores(Recorder):
        def offers(self, session, offers):
            self.seen.append(caplog.text.count("keeps ignoring"))
            if len(self.seen) <= 3:
                offers.decline("not yet")

    monkeypatch.setattr("mete._offers.MIN_DECLINE", 0.01)
    with running(framework := Ignores()) as session:
        session.want("c", small())
        wait_until(lambda: len(framework.seen) >= 10, "ten offers")
    assert framework.seen[:10] == [0] * 6 + [1] * 4


def test_warns_about_used_up_claims_after_a_restart(cluster, caplog):
    recorder = Recorder(mete.Task("t", ["true"]))
    with mete.start(recorder, name="again", role="dev") as session:
        session.want("c", small())
        recorder.reached("finished")
    assert "used up" not in caplog.text
    with running(Recorder(), name="again"):
        wait_until(lambda: "`mete framework rm again`" in caplog.text, "the warning", timeout=30)


def test_names_an_invalid_claim_id(cluster):
    with running(Recorder()) as session, pytest.raises(mete.InvalidError, match=r"claim id .* not 'lr 0\.1'"):
        session.want("lr 0.1", small())
