"""Records what really ran, without mete: each process of work holds a TCP connection while it lives."""

import socket
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field


@dataclass(eq=False)
class Run:
    """One process. Its times are monotonic."""

    kind: str
    index: int
    rank: int
    uid: int
    node: str
    connection: socket.socket
    started: float = field(default_factory=time.monotonic)
    ended: float | None = None
    finished: bool = False

    @property
    def seconds(self):
        return (self.ended or time.monotonic()) - self.started

    def overlaps(self, other):
        return self.started < other.started + other.seconds and other.started < self.started + self.seconds

    def finish(self):
        with suppress(OSError):
            self.connection.sendall(b"\n")

    def __str__(self):
        state = "finished" if self.finished else "interrupted" if self.ended else "running"
        return f"{self.kind} {self.index}.{self.rank} on {self.node} ({state} after {self.seconds:.0f} s)"


class Ledger:
    def __init__(self, log):
        self._log = log
        self._runs = []
        self._server = socket.create_server(("127.0.0.1", 7000))
        threading.Thread(target=self._accept, daemon=True).start()

    def runs(self, kind, index=None):
        return [it for it in self._runs if it.kind == kind.name and index in (None, it.index)]

    def live(self, kind, index=None):
        return [it for it in self.runs(kind, index) if not it.ended]

    def is_finished(self, kind, index):
        return len({it.rank for it in self.runs(kind, index) if it.finished}) == kind.ranks

    def _accept(self):
        while True:
            threading.Thread(target=self._follow, args=self._server.accept()[:1], daemon=True).start()

    def _follow(self, connection):
        with connection, connection.makefile() as stream:
            kind, index, rank, uid, node = stream.readline().split()
            run = Run(kind, int(index), int(rank), int(uid), node, connection)
            self._runs.append(run)
            self._log(run)
            with suppress(OSError):
                run.finished = stream.readline() == "finished\n"
            run.ended = time.monotonic()
            self._log(run)
