"""Every kind of work in `kinds.py` against every event in `events.py`; see docs/internals/testing.md."""

import json
import os
import shutil
import subprocess
import sys
import uuid

import pytest
from events import EVENTS
from kinds import KINDS, STEP_KINDS
from kubelets import MISSING, NAMESPACE
from machine import HERE, ISOLATE, remove_cgroups
from mete.testing import wait_until

pytestmark = pytest.mark.long

TOOLS = ("cc", "containerd", "ctr", "ip", "openssl", "pgrep", "runc")


@pytest.fixture(scope="module", params=EVENTS, ids=lambda it: it.name)
def outcome(request, tmp_path_factory):
    """Runs an event once for all its cells, and returns the directory with its faults and logs."""
    return run_scenario(request.param, tmp_path_factory, {})


@pytest.fixture(scope="module", params=EVENTS, ids=lambda it: it.name)
def step_outcome(request, tmp_path_factory):
    if not shutil.which("mpirun.openmpi"):
        pytest.skip("needs Open MPI")
    return run_scenario(request.param, tmp_path_factory, {"MATRIX_STEPS": "1"})


def run_scenario(event, tmp_path_factory, variables):
    if os.geteuid() or not all(map(shutil.which, TOOLS)):
        pytest.skip(f"needs root and {', '.join(TOOLS)}")
    needs_earlier = event.release == "earlier"
    for variable in ("METE_BINARY", "METE_ARRAY_EXAMPLE", *(["METE_EARLIER"] if needs_earlier else [])):
        if variable not in os.environ:
            pytest.skip(f"needs {variable}, which the long suite sets")
    directory, cgroup = tmp_path_factory.mktemp(event.name), f"mete-matrix-{uuid.uuid4().hex[:8]}"
    scenario = [sys.executable, HERE / "scenario.py", event.name, directory, cgroup]
    try:
        with (directory / "scenario.log").open("w") as log:
            command = [*ISOLATE.split(), "sh", "-c", '"$@" & wait $!', "init", *scenario]
            result = subprocess.run(command, stdout=log, stderr=log, env=os.environ | variables, check=False)
    finally:
        wait_until(lambda: remove_cgroups(f"{cgroup}-*"), "the cgroups to be empty")
    assert result.returncode == 0, (directory / "scenario.log").read_text()
    return directory


@pytest.mark.parametrize("column", [*(it.name for it in KINDS), "status"])
def test_work_survives(outcome, column):
    if column == NAMESPACE and MISSING:
        pytest.skip(f"needs {', '.join(MISSING)}: run `cargo xtask setup --long` and install the CNI plugins")
    check(outcome, column)


@pytest.mark.parametrize("column", [*(it.name for it in STEP_KINDS), "status"])
def test_steps_survive(step_outcome, column):
    check(step_outcome, column)


def check(outcome, column):
    if faults := json.loads((outcome / "faults.json").read_text())[column]:
        print((outcome / "scenario.log").read_text())
        for log in sorted(outcome.glob("*.log")):
            if log.stem in (column, "batch", "kube", "n1"):
                print(f"--- {log.stem}", *log.read_text().splitlines()[-40:], sep="\n")
        pytest.fail("\n".join(faults), pytrace=False)
