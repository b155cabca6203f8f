"""A scheduler whose dashboard, which has no login, serves only the user who runs it."""

# Dask's server has no annotations, and `untyped_calls_exclude` does not cover super().
# mypy: allow-untyped-calls

import os
from pathlib import Path
from typing import Any

from distributed import Scheduler
from tornado.iostream import IOStream

ESTABLISHED = "01"


def _is_own(client_port: int, server_port: int) -> bool:
    """Whether this user or root holds the other end of a connection on loopback. See proc_net(5)."""
    tables = [it for name in ("tcp", "tcp6") if (it := Path("/proc/net", name)).exists()]
    rows = (line.split() for table in tables for line in table.read_text().splitlines()[1:])
    ends = (f":{client_port:04X}", f":{server_port:04X}", ESTABLISHED)
    owners = {int(row[7]) for row in rows if (row[1][-5:], row[2][-5:], row[3]) == ends}
    return bool(owners) and owners <= {0, os.geteuid()}


class PrivateScheduler(Scheduler):
    def start_http_server(self, *args: Any, **kwargs: Any) -> None:
        super().start_http_server(*args, **kwargs)
        server: Any = self.http_server
        serve = server.handle_stream

        def admit(stream: IOStream, address: tuple[str, int]) -> None:
            if _is_own(address[1], server.port):
                serve(stream, address)
            else:
                stream.close()

        server.handle_stream = admit
