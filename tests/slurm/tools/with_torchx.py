"""TorchX runs two replicas as a heterogeneous job."""

import subprocess
from pathlib import Path

from harness import outage, wait_until
from torchx.runner import get_runner
from torchx.specs import AppDef, AppState, Resource, Role, macros

runner = get_runner()


def run(script):
    role = Role(
        name="worker",
        image="",
        entrypoint="bash",
        args=["-c", script],
        env={"REPLICA": macros.replica_id},
        num_replicas=2,
        resource=Resource(cpu=1, gpu=0, memMB=200),
    )
    return runner.run(AppDef("test", roles=[role]), "slurm")


def wait(app, state):
    wait_until(lambda: runner.status(app).state == state, state)


app = run(
    "echo $REPLICA $(hostname) $SLURM_JOB_NODELIST_HET_GROUP_0; touch ran-$REPLICA; until test -e go; do sleep 0.1; done"
)
wait(app, AppState.RUNNING)
wait_until(lambda: len(list(Path().glob("ran-*"))) == 2, "both replicas")
with outage():
    try:
        raise AssertionError(f"a status without a queue: {runner.status(app)}")
    except subprocess.CalledProcessError:
        pass
assert runner.status(app).state == AppState.RUNNING
Path("go").touch()
wait(app, AppState.SUCCEEDED)
assert [it.id for it in runner.status(app).roles[0].replicas] == [0, 1]
job = app.rsplit("/", 1)[1]
wait(run("exit $REPLICA"), AppState.FAILED)
app = run("sleep 600")
wait(app, AppState.RUNNING)
runner.cancel(app)
wait(app, AppState.CANCELLED)

# Each replica has its own log, and knows the host of the first.
first, second = (Path(f"slurm-{job}-worker-{it}.out").read_text().split() for it in (0, 1))
assert first == ["0", first[1], first[1]] and second == ["1", second[1], first[1]], (first, second)
