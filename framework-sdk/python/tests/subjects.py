"""Correct and broken frameworks of three tasks, for the fault scripts: `subjects.py CLASS`."""

import os
import sys

import mete

TASK = mete.Task("work", ["work"], labels={"kind": "work"})


class Once(mete.Framework):
    claim = "work"

    def connected(self, session):
        session.want(self.claim, mete.Claim(cpus=1, count=3))

    def offers(self, session, offers):
        for slot in offers:
            slot.launch(TASK)


class Always(Once):
    def connected(self, session):
        session.want_remaining("work", mete.Claim(cpus=1), 3 - len(session.runs))

    def update(self, session, update):
        if update.terminal:
            self.connected(session)

    def refused(self, session, run, error):
        self.connected(session)


class UntilFinished(mete.Framework):
    """The store holds the outcome of each attempt that has ended."""

    def pending(self, session):
        ended = session.store.scan("")
        live = {run.task for run in session.runs}
        for task in sorted({"a", "b", "c"} - live):
            outcomes = [value for key, value in ended.items() if key.startswith(task)]
            if b"finished" not in outcomes:
                yield task, len(outcomes) + 1

    def connected(self, session):
        session.want_remaining("work", mete.Claim(cpus=1), len(list(self.pending(session))))

    def offers(self, session, offers):
        for (task, attempt), slot in zip(self.pending(session), offers, strict=False):
            slot.launch(TASK, id=task, attempt=attempt)

    def update(self, session, update):
        if update.terminal:
            session.store[f"{update.task}/{update.run.attempt}"] = update.phase.value
            self.connected(session)

    def refused(self, session, run, error):
        self.connected(session)


class DoublesAfterRestart(Once):
    claim = f"work-{os.getpid()}"


class NeverHandlesEnds(Once):
    def update(self, session, update):
        if update.terminal:
            raise RuntimeError("cannot record the result")


class IgnoresLostTasks(UntilFinished):
    def update(self, session, update):
        if update.phase != mete.Phase.LOST:
            super().update(session, update)


class RepeatsUpdates(Once):
    """Acts like an SDK that calls the handler twice for each update."""

    def __init__(self):
        from mete.testing._witness import watch

        self.inner = watch(Once(), os.environ.pop("METE_TEST_WITNESS"))

    def update(self, session, update):
        self.inner.update(session, update)
        self.inner.update(session, update)


class DropsUpdates(RepeatsUpdates):
    """Acts like an SDK that acknowledges terminal updates without calling the handler."""

    def update(self, session, update):
        if not update.terminal:
            self.inner.update(session, update)


if __name__ == "__main__":
    mete.run(globals()[sys.argv[1]](), name="subject", role=sys.argv[2:] or "dev")
