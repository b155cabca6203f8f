"""Runs an array and a two-node job, fails one job, cancels one, and resumes two from a checkpoint."""

import time
from pathlib import Path

import submitit


def executor(name, **parameters):
    it = submitit.AutoExecutor(folder="logs")
    assert it.cluster == "slurm"
    it.update_parameters(name=name, timeout_min=30, mem_gb=1, **parameters)
    return it


def until(condition):
    while not condition():
        time.sleep(0.5)


def until_state(job, state):
    until(lambda: job.get_info(mode="force").get("State", "").startswith(state))


def placement():
    env = submitit.JobEnvironment()
    assert env.hostnames[env.node] == env.hostname
    return env.node, env.local_rank, env.global_rank


class Training:
    def __call__(self, epoch):
        print("epoch", epoch)
        if epoch == 0:
            Path(f"started-{submitit.JobEnvironment().job_id}").touch()
            time.sleep(1000)
        return epoch

    def checkpoint(self, epoch):
        return submitit.helpers.DelayedSubmission(self, epoch + 1)


# Its warning signal comes after 90 seconds, while the other jobs run.
timed_out = executor("works", slurm_signal_delay_s=30 * 60 - 90).submit(Training(), 0)

jobs = executor("works", slurm_array_parallelism=2).map_array(pow, [1, 2, 3], [2, 2, 2])
assert [job.result() for job in jobs] == [1, 4, 9]
until_state(jobs[2], "COMPLETED")

job = executor("works", nodes=2, tasks_per_node=2, gpus_per_node=1).submit(placement)
assert job.results() == [(0, 0, 0), (0, 1, 1), (1, 0, 2), (1, 1, 3)]

job = executor("fails").submit(divmod, 1, 0)
assert "ZeroDivisionError" in str(job.exception())
until_state(job, "FAILED")

job = executor("cancelled").submit(time.sleep, 1000)
until_state(job, "RUNNING")
job.cancel()
until_state(job, "CANCELLED")

_, preempted = executor("works").map_array(Training(), [1, 0])
until(Path(f"started-{preempted.job_id}").exists)
preempted._interrupt()
for job in (preempted, timed_out):
    assert job.result() == 1
    assert "epoch 0\n" in job.stdout() and "epoch 1\n" in job.stdout()
