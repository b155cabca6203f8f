"""Calls `mete framework test` from a test."""

import json
import os
import subprocess
from collections.abc import Sequence
from typing import Literal

from mete.testing._cluster import Argument, CommandError, find_binary

CHECK_FAILED = 9


def conformance(
    command: Sequence[Argument],
    *,
    tasks: int,
    kind: Literal["once", "until-finished", "always"] = "once",
    ends: bool = False,
    roles: Sequence[str] = (),
    scripts: Sequence[str] = (),
    jobs: int | None = None,
    step_timeout: float | None = None,
    binary: Argument | None = None,
) -> dict[str, str]:
    """Run a framework through the fault scripts, and raise `AssertionError` if any fails.

    Returns `"passed"` or `"skipped"` for each script's name.

    Args:
        command: The framework's program and its arguments.
        tasks: The number of tasks that it runs when nothing fails.
        kind: Whether it launches each task once, retries it until it finishes, or keeps it running.
        ends: Whether it must tear itself down and exit when its tasks have ended.
        roles: Its roles, other than `dev`.
        scripts: The scripts to run; by default all.
        jobs: The number of scripts to run at once.
        step_timeout: The seconds that a script waits for each thing that it expects.
        binary: The `mete` binary.
    """
    for name, value in {"command": command, "roles": roles, "scripts": scripts}.items():
        if isinstance(value, str):
            raise TypeError(f"{name} must be a list, not a string")
    args = [find_binary(binary), "framework", "test", "--output=json", "--progress=none"]
    args += [f"--tasks={tasks}", f"--kind={kind}"]
    args += [f"--role={role}" for role in roles] + [f"--script={script}" for script in scripts]
    if ends:
        args.append("--ends")
    if jobs is not None:
        args.append(f"--jobs={jobs}")
    if step_timeout is not None:
        args.append(f"--step-timeout={round(step_timeout * 1000)}ms")
    args += ["--", *(os.fspath(word) for word in command)]
    with subprocess.Popen(args, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as child:
        try:
            stdout, stderr = child.communicate()
        finally:
            child.terminate()  # unlike SIGKILL, this lets it kill the framework's processes
    if child.returncode not in (0, CHECK_FAILED):
        raise CommandError(child.returncode, args, stdout, stderr)
    rows = json.loads(stdout)["items"]
    if failed := [f"{row['name']}: {row['detail']}" for row in rows if row["result"] == "failed"]:
        summary = f"{len(failed)} of {len(rows)} fault scripts failed"
        raise AssertionError("\n\n".join([summary, *failed]))
    return {row["name"]: row["result"] for row in rows}
