"""Lets a tool's script wait, and ask test_clients.py for an outage."""

import time
from contextlib import contextmanager


def wait_until(condition, what):
    deadline = time.monotonic() + 120
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)
    return result


@contextmanager
def outage():
    """The batch framework is down inside this block."""
    input("harness: kill\n")
    try:
        yield
    finally:
        input("harness: restart\n")
