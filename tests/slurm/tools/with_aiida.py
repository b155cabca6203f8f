"""AiiDA's scheduler submits, polls, cancels and diagnoses jobs."""

import os
from pathlib import Path

from aiida.common.datastructures import CodeRunMode
from aiida.schedulers import JobState, SchedulerError
from aiida.schedulers.datastructures import JobTemplate, JobTemplateCodeInfo
from aiida.schedulers.plugins.slurm import SlurmScheduler
from aiida.transports.plugins.local import LocalTransport
from harness import outage, wait_until

scheduler = SlurmScheduler()


def submit(*command):
    template = JobTemplate()
    template.job_name, template.shebang = "aiida-1", "#!/bin/bash"
    template.job_resource = scheduler.create_job_resource(num_machines=2, num_mpiprocs_per_machine=1)
    template.max_wallclock_seconds, template.max_memory_kb = 600, 100 << 10
    template.import_sys_environment = True
    template.codes_info = [JobTemplateCodeInfo(cmdline_params=["srun", *command], use_double_quotes=[False, False])]
    template.codes_run_mode = CodeRunMode.SERIAL
    Path("job.sh").write_text(scheduler.get_submit_script(template))
    return scheduler.submit_job(os.getcwd(), "job.sh")


def state(job):
    return next((it.job_state for it in scheduler.get_jobs(jobs=[job])), None)


with LocalTransport(use_login_shell=False) as transport:
    scheduler.set_transport(transport)
    job = submit("sleep", "600")
    wait_until(lambda: state(job) == JobState.RUNNING, "the job to run")
    with outage():
        try:
            raise AssertionError(f"a job in the state {state(job)} without a queue")
        except SchedulerError:
            pass  # The daemon tries again later.
    [info] = scheduler.get_jobs(jobs=[job])
    assert (info.job_state, info.num_machines, info.requested_wallclock_time_seconds) == (JobState.RUNNING, 2, 600)
    assert scheduler.kill_job(job)
    wait_until(lambda: state(job) is None, "the job to leave the queue")
    assert state("9999999") is None

    job = submit("python3", "-c", "b'x' * (400 << 20)")
    wait_until(lambda: state(job) is None, "the job to end")
    diagnosis = scheduler.parse_output(scheduler.get_detailed_job_info(job))
    assert "out of memory" in diagnosis.message, diagnosis
