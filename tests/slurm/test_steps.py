"""Job steps and interactive jobs: srun and salloc."""

import os
import pty
import signal
import subprocess

import pytest
import sites
from mete.testing import wait_until

AWAIT = 'await() { until [ -e "$1" ]; do sleep 0.05; done; }; export -f await\n'

# Logs every signal that it receives until the file `end` exists.
LISTENER = """#!/usr/bin/python3
import os, signal
signals = {signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
with open("signals-" + os.environ["SLURM_PROCID"], "w", buffering=1) as log:
    while not os.path.exists("end"):
        if got := signal.sigtimedwait(signals, 0.05):
            print(signal.Signals(got.si_signo).name, file=log)
"""


def output(site, script, *options):
    site.submit(AWAIT + script, "--wait", "--mem=500", "-o", "out", *options, check=False)
    return site.read("out").splitlines()


def wait_for_signals(site, *expected):
    for name in ("signals-0", "signals-1"):
        site.wait_for_file(name)
        wait_until(lambda name=name: tuple(site.read(name).split()) == expected, f"{expected} in {name}")


def test_distribution_streams_and_exit_codes(site):
    site.write("programs", "1,3 echo odd %t %o\n* echo even\n")
    script = """
        show() { srun -l "$@" | sort | xargs; }
        show printenv SLURM_NODEID
        show -m cyclic printenv SLURM_NODEID
        show -N1 -n1 -r1 hostname
        show --multi-prog programs
        seq 100000 | show -n2 wc -l
        srun -n2 -o step-%s-%t sh -c 'echo $((SLURM_TASK_PID - $$))'; cat step-5-1
        srun -n2 sh -c 'exit $((3 * SLURM_PROCID))'; echo $?
        srun -n2 -K sh -c '[ $SLURM_PROCID = 0 ] && exit 3; exec sleep 600' 2>/dev/null; echo $?
        srun -n5 true 2>&1 | grep -o 'More processors'
    """
    assert output(site, script, "-w", "n1,n2", "-N2", "--ntasks-per-node=2") == [
        "0: 0 1: 0 2: 1 3: 1",
        "0: 0 1: 1 2: 0 3: 1",
        "0: n2",
        "0: even 1: odd 1 0 2: even 3: odd 3 1",
        "0: 100000 1: 100000",
        "0",
        "srun: error: n2: task 1: Exited with exit code 3",
        "3",
        "143",
        "More processors",
    ]


def test_steps_inherit_cpus_per_task(site):
    script = """
        srun -n1 printenv SLURM_CPUS_ON_NODE
        SRUN_CPUS_PER_TASK=1 srun -n1 printenv SLURM_CPUS_ON_NODE
        srun -n4 true 2>/dev/null; echo $?
    """
    assert output(site, script, "-N1", "-n2", "-c2") == ["2", "2", "1"]


def test_steps_wait_for_cpus_and_get_their_own_gpus(mete):
    script = """
        step() { srun -n1 --exact --mem=100 --gres=gpu:1 "$@"; }
        for i in a b; do step bash -c "printenv CUDA_VISIBLE_DEVICES >$i; await end" & await $i; done
        step ls end 2>waiting &
        until grep -qs 'temporarily disabled' waiting; do sleep 0.05; done
        step --overlap touch end
        wait; sort -u a b | wc -l
    """
    assert output(mete, script, "-N1", "-n2", "--gres=gpu:2") == ["end", "2"]


def test_no_process_outlives_a_killed_srun(mete):
    script = """
        srun sh -c 'setsid flock -s lock sh -c "touch up-$SLURM_PROCID; sleep 600" & wait' &
        await up-0; await up-1; disown; kill -KILL $!
        flock lock srun -Q echo free
    """
    assert output(mete, script, "-N2") == ["free", "free"]


def test_each_signal_reaches_each_task_once(mete):
    mete.write("listen", LISTENER)
    script = "trap 'kill -USR1 $!' USR1; trap : TERM; srun listen & wait; wait; wait $! && touch saved"
    job = mete.submit(script, "-N2")
    wait_for_signals(mete)
    mete.run("scancel", "--signal=USR2", job)
    wait_for_signals(mete, "SIGUSR2")
    mete.run("scancel", "--batch", "--signal=USR1", job)
    wait_for_signals(mete, "SIGUSR2", "SIGUSR1")
    assert mete.out("srun", "--jobid", job, "--overlap", "printenv", "SLURM_STEP_ID") == "1\n1"
    mete.run("scancel", job)
    wait_for_signals(mete, "SIGUSR2", "SIGUSR1", "SIGTERM")
    mete.write("end", "")
    mete.wait_for_file("saved")


def test_salloc_releases_its_job(mete):
    done = mete.run("salloc -N2 sh -c 'srun printenv SLURM_JOB_ID; exit 3'", check=False)
    job, again = done.stdout.split()
    assert (done.returncode, again, mete.state(job)) == (3, job, "FAILED")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with mete.spawn("salloc", "sh", "-c", "echo $SLURM_JOB_ID; cat", **pipes) as salloc:
        job = salloc.stdout.readline().strip()
        salloc.send_signal(signal.SIGKILL)
        assert mete.wait(job) == "CANCELLED"


def test_srun_allocates_and_gives_a_terminal(mete):
    ours, theirs = pty.openpty()
    script = "read -r code </dev/tty; echo $SLURM_JOB_ID; exit $code"
    os.write(ours, b"0\n")
    job = mete.out("srun", "--pty", "sh", "-c", script, stdin=theirs, input=None).split()[-1]
    os.close(ours)
    os.close(theirs)
    assert mete.state(job) == "COMPLETED"


@pytest.mark.long
def test_time_limit_of_a_step_and_warning_of_its_job(mete):
    mete.write("listen", LISTENER)
    script = "srun listen & srun --overlap -t1 env --ignore-signal=USR2 sleep 600; echo $? >end; wait"
    lines = output(mete, script, "-N2", "-t2", "--signal=USR2@90")
    assert "DUE TO TIME LIMIT" in lines[0]
    assert mete.read("end") == "143\n"
    wait_for_signals(mete, "SIGUSR2")


@pytest.mark.long
def test_srun_explains_the_end_of_its_job(mete):
    done = mete.run("srun sh -c 'scancel $SLURM_JOB_ID; sleep 600'", check=False)
    assert (done.returncode, done.stderr.split()[-1]) == (143, "CANCELLED")


@pytest.mark.long
def test_mete_submit_has_the_commands(mete):
    mete.write("job.sh", "#!/bin/sh\n#SBATCH -N2 -o out\nsrun echo task; touch end\n")
    mete.run(mete.cluster.binary, "submit", "job.sh", env={"PATH": sites.SYSTEM_PATH})
    mete.wait_for_file("end")
    assert mete.read("out") == "task\ntask\n"


@pytest.mark.long
def test_steps_reach_a_secure_cluster():
    with sites.start_mete(secure=True) as shared:
        site = shared.in_new_directory()
        site.write("listen", LISTENER)
        job = site.submit("srun -r1 -N1 sbatch --wrap 'touch nested'; srun listen", "-N2")
        site.wait_for_file("nested")
        wait_for_signals(site)
        site.run("scancel", "--signal=USR2", job)
        wait_for_signals(site, "SIGUSR2")
        site.write("end", "")
        assert site.out("srun -N2 echo task") == "task\ntask"


@pytest.mark.long
def test_local_steps_and_allocations_survive_an_agent_restart():
    with sites.start_mete() as shared:
        site = shared.in_new_directory()
        job = site.submit(AWAIT + "srun bash -c 'touch up; await down' && srun touch second", "-w", "n1")
        salloc = site.spawn("salloc", "-w", "n1", "bash", "-c", AWAIT + "touch held; await second; srun true")
        site.wait_for_file("up")
        site.wait_for_file("held")
        site.cluster.kill("n1")
        site.write("down", "")
        site.wait_for_file("second")
        site.cluster.restart("n1")
        assert (site.wait(job), salloc.wait(120)) == ("COMPLETED", 0)
