"""Mistakes that raise before anything is sent."""

from datetime import timedelta

import pytest

import mete
from mete import Claim, Task
from mete._units import milliseconds, size_bytes


@pytest.mark.parametrize(
    ("field", "create"),
    [
        ("memory", lambda: Claim(memory="4X")),
        ("memory", lambda: Claim(memory=512)),
        ("cpus", lambda: Claim(cpus=float("nan"))),
        ("gpus", lambda: Claim(gpus=1.5)),
        ("gpus", lambda: Claim(gpu_model="a100")),
        ("count", lambda: Claim(cpus=1, gang=3, count=2)),
        ("fixed_ports", lambda: Claim(fixed_ports=8080)),
        ("band", lambda: Claim(band="urgent")),
        ("where", lambda: Claim(where={"zone": "a"})),
        ("name", lambda: Task("two words", ["true"])),
        ("command", lambda: Task("a", "echo hi")),
        ("command", lambda: Task("a")),
        ("command[1]", lambda: Task("a", ["sleep", 1])),
        ("env['N']", lambda: Task("a", ["true"], env={"N": 1})),
        ("cwd", lambda: Task("a", ["true"], cwd="here")),
        ("time_limit", lambda: Task("a", ["true"], time_limit="soon")),
        ("mounts", lambda: Task("a", image="busybox", mounts=["data"])),
        ("masters", lambda: mete.run(mete.Framework(), name="a", role="dev", masters="no-port")),
    ],
)
def test_names_the_invalid_argument(field, create):
    with pytest.raises(mete.InvalidError) as caught:
        create()
    assert list(caught.value.fields) == [field]


def test_units():
    assert [size_bytes(it, "") for it in ("1.5GiB", "2 MB", 7)] == [3 << 29, 2_000_000, 7]
    assert size_bytes("4G", "") == size_bytes("4Gi", "") == 4 << 30
    durations = ("1m30s", "5ms", timedelta(hours=1), 0.25, 1e-9, 0)
    assert [milliseconds(it, "") for it in durations] == [90_000, 5, 3_600_000, 250, 1, 0]


def test_rejects_handlers_that_cannot_be_called():
    async def coroutine(self, session, update):
        pass

    for update, message in [(coroutine, "async"), (lambda self, update: None, "must take"), ([], "hides")]:
        framework = type("Broken", (mete.Framework,), {"update": update})()
        with pytest.raises(TypeError, match=message):
            mete.run(framework, name="a", role="dev", masters="no-port")


def test_duration_text_needs_a_unit():
    with pytest.raises(mete.InvalidError, match="'2s'"):
        Task("a", ["true"], time_limit="2")
