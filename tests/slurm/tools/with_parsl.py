"""Runs apps in a two-node block, which Parsl then cancels, and in a block that fails."""

import parsl
from parsl.executors import HighThroughputExecutor
from parsl.executors.errors import BadStateException
from parsl.launchers import SrunLauncher
from parsl.providers import SlurmProvider


def executor(label, **options):
    provider = SlurmProvider(launcher=SrunLauncher(), walltime="00:20:00", cmd_timeout=120, **options)
    return HighThroughputExecutor(label, provider, address="127.0.0.1", max_workers_per_node=1)


@parsl.python_app(executors=["cancelled"])
def add(a, b):
    return a + b


@parsl.bash_app(executors=["cancelled"])
def meet():
    return "touch node-$SLURM_NODEID; until [ -e node-0 -a -e node-1 ]; do sleep 0.2; done"


@parsl.python_app(executors=["fails"])
def never_runs():
    pass


if __name__ == "__main__":
    executors = [executor("cancelled", nodes_per_block=2), executor("fails", worker_init="echo broken >&2; exit 3")]
    with parsl.load(parsl.Config(executors=executors, usage_tracking=0)):
        failed = never_runs()
        assert add(add(1, 2), add(3, 4)).result() == 10
        assert [it.result() for it in (meet(), meet())] == [0, 0]
        error = failed.exception()
        assert isinstance(error, BadStateException) and "broken" in str(error), error
