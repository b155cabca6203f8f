"""The Python SDK under the Rust SDK's fault scripts, and the command that runs them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from mete.testing import CommandError, conformance, wait_until

HELLO = [sys.executable, Path(__file__).parents[1] / "examples/hello.py"]
SUBJECTS = [sys.executable, Path(__file__).with_name("subjects.py")]


def test_hello_passes_one_script_of_each_family():
    scripts = [
        "accept-reply-lost",
        "newer-process",
        "process-and-leader-die",
        "update-panics",
        "updates-twice-and-drops",
    ]
    results = conformance(HELLO, tasks=3, ends=True, scripts=scripts)
    assert results == dict.fromkeys(scripts, "passed")


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "kind"),
    [
        (HELLO, "once"),
        ([*SUBJECTS, "UntilFinished"], "until-finished"),
        ([*SUBJECTS, "Always"], "always"),
    ],
)
def test_sdk_passes_every_script(command, kind):
    results = conformance(command, tasks=3, kind=kind, ends=command == HELLO)
    assert len(results) >= 45
    assert set(results.values()) == {"passed"}


def test_labels_survive_reconnection():
    scripts = ["stream-drops-running", "process-dies-running"]
    results = conformance([*SUBJECTS, "Always"], tasks=3, kind="always", scripts=scripts)
    assert results == dict.fromkeys(scripts, "passed")


def test_catches_a_double_launch():
    scripts = ["stream-drops-running", "process-dies-running"]
    command = [*SUBJECTS, "DoublesAfterRestart", "ml/vision"]
    with pytest.raises(AssertionError, match=r"1 of 2 .*\s+process-dies-running: 6 tasks were"):
        conformance(command, tasks=3, roles=["ml/vision"], scripts=scripts)


@pytest.mark.long
@pytest.mark.parametrize(
    ("subject", "kind", "script", "message"),
    [
        ("DropsUpdates", "once", "nothing", "runs seen to end: 0"),
        ("RepeatsUpdates", "once", "nothing", "after its terminal update"),
        ("NeverHandlesEnds", "once", "nothing", "(?s)to be acknowledged.*cannot record the result"),
        ("IgnoresLostTasks", "until-finished", "node-lost", "(?i)a#1 lost"),
    ],
)
def test_catches_mishandled_updates(subject, kind, script, message):
    with pytest.raises(AssertionError, match=message):
        conformance([*SUBJECTS, subject], tasks=3, kind=kind, scripts=[script], step_timeout=15)


@pytest.mark.long
def test_skips_handler_failures_without_a_witness():
    command = ["env", "-u", "METE_TEST_WITNESS", *HELLO]
    results = conformance(command, tasks=3, scripts=["updates-twice", "update-fails"])
    assert results == {"updates-twice": "passed", "update-fails": "skipped"}


def test_explains_programs_and_options_that_cannot_work():
    with pytest.raises(AssertionError, match=r"(?s)1 of 1 .*code 3.*never subscribed.*oops"):
        conformance(["sh", "-c", "echo oops; exit 3"], tasks=1)
    with pytest.raises(AssertionError, match="cannot start /missing"):
        conformance(["/missing"], tasks=1)
    with pytest.raises(CommandError, match="invalid value"):
        conformance(HELLO, tasks=3, scripts=["no-such-script"])
    with pytest.raises(CommandError, match="conflicts"):
        conformance(HELLO, tasks=3, kind="always", ends=True)


def test_interrupt_kills_the_programs_children(tmp_path):
    command = [os.environ.get("METE_BINARY", "mete"), "framework", "test", "--tasks=1", "--"]
    script = "sleep 600 & echo $! > new; mv new pid; wait"
    with subprocess.Popen([*command, "sh", "-c", script], cwd=tmp_path) as test:
        wait_until(lambda: test.poll() or (tmp_path / "pid").exists())
        test.terminate()
    assert test.returncode == 130
    pid = int((tmp_path / "pid").read_text())
    wait_until(lambda: not os.path.exists(f"/proc/{pid}/cwd"), "the child to die")
