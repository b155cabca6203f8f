"""A Toil workflow of two jobs. The first waits for the file `go`."""

from pathlib import Path

from harness import wait_until
from toil.common import Toil
from toil.job import Job


def square(directory, number):
    (directory / "started").touch()
    wait_until((directory / "go").exists, "go")
    return number * number


def store(directory, value):
    (directory / "result").write_text(str(value))


if __name__ == "__main__":
    size = {"memory": "500M", "cores": 1, "disk": "10M"}
    first = Job.wrapFn(square, Path.cwd(), 7, **size)
    first.addChildFn(store, Path.cwd(), first.rv(), **size)
    with Toil(Job.Runner.getDefaultArgumentParser().parse_args()) as toil:
        toil.start(first)
