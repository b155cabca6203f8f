"""`framework-sdk/examples/array.rs` in Python, except that it recognizes its runs by their labels."""

import sys

import mete

OUTCOMES = {"finished": "completed", "killed": "retry", "lost": "retry"}


class Array(mete.Framework):
    def __init__(self, count, limit, *command):
        self.history = {str(index): [] for index in range(int(count))}
        self.limit = int(limit)
        self.command = command
        self.constraints = []

    def attempt(self, index):
        return len(self.history[index]) + 1

    def claim(self, session):
        unfinished = [index for index, outcomes in self.history.items() if set(outcomes) <= {"retry"}]
        for index in unfinished[:2]:
            claim = mete.Claim(cpus=0.04, memory="64MiB", count=self.attempt(index), where=self.constraints)
            session.want(index, claim)
        if not unfinished:
            session.teardown()

    def connected(self, session):
        for index in self.history:
            self.history[index] = session.store.get(index, b"").decode().split()
        self.claim(session)

    def offers(self, session, offers):
        for slot in offers:
            index = slot.claim
            task = mete.Task("array", [*self.command, index], labels={"index": index}, time_limit=self.limit)
            slot.launch(task, id=index, attempt=self.attempt(index))

    def update(self, session, update):
        if not update.terminal:
            return
        index = update.run.labels["index"]
        if update.run.attempt == self.attempt(index):
            outcome = OUTCOMES.get(update.phase.value, "failed")
            if update.reason == "TIME_LIMIT":
                outcome = "timeout"
            elif update.reason in ("EXEC_FAILED", "PREPARE_FAILED"):
                outcome, self.constraints = "retry", [f"node!={update.run.node}"]
            print(index, outcome, flush=True)
            self.history[index].append(outcome)
        session.store[index] = " ".join(self.history[index])
        self.claim(session)


if __name__ == "__main__":
    mete.run(Array(*sys.argv[2:]), name="python-array", role=sys.argv[1])
