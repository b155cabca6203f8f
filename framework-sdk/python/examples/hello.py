"""Runs a command three times, then removes itself: python hello.py [COMMAND...]"""

import sys

import mete


class Hello(mete.Framework):
    def connected(self, session: mete.Session) -> None:
        # The master counts the launches, so a restart does not repeat them.
        session.want("greetings", mete.Claim(cpus=1, memory="128MiB", count=3))

    def offers(self, session: mete.Session, offers: mete.Offers) -> None:
        for slot in offers:
            slot.launch(mete.Task("hello", sys.argv[1:] or ["echo", "hi"]))

    def update(self, session: mete.Session, update: mete.Update) -> None:
        print(update.task, update.phase, update.message, flush=True)
        if session.idle:
            session.teardown()


if __name__ == "__main__":
    mete.run(Hello(), name="hello", role="dev", failover_timeout="10m")
