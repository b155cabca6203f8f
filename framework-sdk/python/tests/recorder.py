"""A framework that launches one task in every slot and records its events."""

import uuid
from contextlib import contextmanager

import mete
from mete.testing import wait_until

SLEEP = mete.Task("sleep", ["sleep", "600"])


def small(count=1, **terms):
    return mete.Claim(cpus=0.1, memory="32MiB", count=count, **terms)


class Recorder(mete.Framework):
    def __init__(self, task=SLEEP):
        self.task = task
        self.seen, self.notices, self.connections = [], [], 0

    def connected(self, session):
        self.connections += 1

    def offers(self, session, offers):
        for slot in offers:
            slot.launch(self.task)

    def update(self, session, update):
        self.seen.append(update)

    def reclaim(self, session, notice):
        self.notices.append(notice)

    def reached(self, phase, count=1):
        """Waits until this many runs have had the phase, and returns those updates."""

        def updates():
            found = {update.run: update for update in self.seen if update.phase == phase}
            return len(found) >= count and list(found.values())

        return wait_until(updates, f"{count} runs to be {phase}")


@contextmanager
def running(framework, **options):
    with mete.start(framework, **{"name": uuid.uuid4().hex, "role": "dev", **options}) as session:
        try:
            yield session
        finally:
            if not session.closed:
                session.teardown(timeout=60)
