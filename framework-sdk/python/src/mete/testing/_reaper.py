"""Removes a test cluster's processes, cgroups and files.

This runs as a separate process, so that it also cleans up after a test that is killed. Its
argument is the cluster's directory. It starts at the first line of stdin, or at its end.
"""

import os
import shutil
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

TIMEOUT = 60.0
# The start of the agent's key in its checkpoint; see agent/src/checkpoint/format.rs.
KEY_PREFIX = slice(24, 28)


def cgroup_names(directory: str) -> set[str]:
    """An agent's top cgroup is named after its node and its key, which the masters do not show."""
    names = set()
    for checkpoint in Path(directory).glob("state/*/state/checkpoint*"):
        with suppress(OSError):
            names.add(f"{checkpoint.parents[1].name}-{checkpoint.read_bytes()[KEY_PREFIX].hex()}")
    return names


def find_cgroups(names: set[str]) -> list[Path]:
    """The agents' cgroups in all hierarchies and those below them, children first."""
    walk = os.walk("/sys/fs/cgroup", topdown=False) if names else ()
    paths = (Path(path) for path, _, _ in walk)
    return [path for path in paths if names.intersection(path.parts)]


def find_processes(state: bytes, cgroups: list[Path]) -> set[int]:
    """The cgroups' members, processes with a `METE_` variable below `state`, and descendants."""
    found: set[int] = set()
    parents = {}
    for cgroup in cgroups:
        with suppress(OSError):
            found.update(map(int, (cgroup / "cgroup.procs").read_text().split()))
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):
            status, parent = (process / "stat").read_bytes().rpartition(b")")[2].split()[:2]
            if status == b"Z":
                continue
            parents[int(process.name)] = int(parent)
            variables = (process / "environ").read_bytes().split(b"\0")
            command = (process / "cmdline").read_bytes()
            is_shim = b"shim\0" in command and state in command
            if is_shim or any(it.startswith(b"METE_") and state in it for it in variables):
                found.add(int(process.name))
    found.intersection_update(parents)
    while children := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= children
    return found


def remove_files(directory: str) -> None:
    """Remove a tree in which tasks may have left read-only directories."""
    for parent, names, _ in os.walk(directory):
        for path in (Path(parent, name) for name in names):
            if not path.is_symlink() and not os.access(path, os.R_OK | os.W_OK | os.X_OK):
                path.chmod(0o700)
    shutil.rmtree(directory)


def main(directory: str) -> None:
    sys.stdin.readline()
    deadline = time.monotonic() + TIMEOUT
    while True:
        cgroups = find_cgroups(cgroup_names(directory))
        processes = find_processes(os.fsencode(f"{directory}/state/"), cgroups)
        if not cgroups and not processes:
            break
        if time.monotonic() > deadline:
            sys.exit(f"cannot remove the processes {processes} and the cgroups {cgroups}")
        for pid in processes:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.02)
        for cgroup in cgroups:
            with suppress(OSError):
                # In cgroup v1, a frozen process survives SIGKILL until it is thawed.
                if (freezer := cgroup / "freezer.state").exists():
                    freezer.write_text("THAWED")
                cgroup.rmdir()
    # `mete dev` links to a directory on tmpfs.
    if (link := Path(directory, "state/m1/run")).is_symlink():
        shutil.rmtree(link.resolve(), ignore_errors=True)
    remove_files(directory)


if __name__ == "__main__":
    main(sys.argv[1])
