"""Steps as the shim sees them: their records, limits and signals, and what they survive."""

import os
import re
import subprocess

import pytest
import sites
from mete.testing import wait_until
from test_mpi import build
from test_steps import AWAIT, output

# Prints more than any buffer holds, once the file `down` exists.
FLOOD = AWAIT + "touch up-$SLURM_PROCID; await down; seq 100000; touch printed-$SLURM_PROCID; seq 100001 600000"
HOG = 'python3 -c "bytes([1]) * 450_000_000"'


@pytest.fixture
def own():
    """A cluster whose daemons the test may stop."""
    if not sites.IS_ROOT:
        pytest.skip("simulated nodes need root")
    with sites.start_mete() as shared:
        yield shared.in_new_directory()


def rows(site, job, fields):
    """The fields of each numbered step."""
    lines = site.out("sacct", "-nP", "-j", job, "-o", f"JobID,{fields}").splitlines()
    return [line.split("|", 1)[1] for line in lines if re.match(r"\d+\.\d+\|", line)]


def mib(size):
    return float(size.rstrip("KMG")) * {"K": 1 / 1024, "M": 1, "G": 1024}.get(size[-1], 0)


def kill_helper(site, node):
    """Kills the parent of a task that has written its own parent's pid to `helper-NODE`."""
    name = f"helper-{node}"
    wait_until(lambda: (site.directory / name).exists() and site.read(name), name)
    os.kill(int(site.read(name)), 9)


def test_each_step_has_a_row(site):
    script = "srun false; srun -N1 -n1 -r1 -J second true; srun -N1 -n1 sh -c 'kill $$'; true"
    job = site.submit(script, "--wait", "-N2", "-w", "n1,n2")
    expected = ["false|FAILED|1:0|2|n[1-2]", "second|COMPLETED|0:0|1|n2", "sh|CANCELLED|0:15|1|n1"]
    wait_until(lambda: rows(site, job, "JobName,State,ExitCode,NTasks,NodeList") == expected, str(expected))


def test_usage_belongs_to_its_step(mete):
    hold = "import os, time; data = bytes([1]) * 80_000_000; open('up', 'w')\n"
    hold += "while not os.path.exists('end'): time.sleep(0.05)"
    job = mete.submit(f'srun true; srun python3 -c "{hold}"', "--mem=500")
    mete.wait_for_file("up")
    running = rows(mete, job, "State")
    assert mib(mete.out("sstat", "-nP", "-o", "MaxRSS", "-j", f"{job}.1")) > 70
    mete.write("end", "")
    assert (running, mete.wait(job)) == (["COMPLETED", "RUNNING"], "COMPLETED")
    assert [mib(it) > 70 for it in rows(mete, job, "MaxRSS")] == [False, True]


@pytest.mark.parametrize("rank", [0, 1])
def test_memory_kill_is_reported_on_every_node(mete, rank):
    # The kernel kills the largest process, and an unoptimized srun maps over 100 MB of its binary.
    script = f"srun bash -c '[ $SLURM_PROCID != {rank} ] || {HOG}; echo carried on'; echo $?"
    job = mete.submit(script, "-N2", "-w", "n1,n2", "--mem=400", "-o", "out")
    assert (mete.wait(job), rows(mete, job, "State")) == ("OUT_OF_MEMORY", ["OUT_OF_MEMORY"])
    lines = mete.read("out").splitlines()
    assert f"srun: error: n{rank + 1}: task {rank}: Out Of Memory" in lines
    assert (lines.count("carried on"), lines[-1]) == (2, "1")


def test_step_has_its_own_memory_limit(mete):
    lines = output(mete, f"srun --mem=100 {HOG} 2>/dev/null; echo $?; srun {HOG}; echo $?", "--mem=1000")
    assert lines == ["1", "0"]


@pytest.mark.parametrize("count", [100, pytest.param(500, marks=pytest.mark.long)])
def test_many_waiting_steps_fit_a_small_job(mete, count):
    # An unoptimized binary takes 7 MB just to start, so `srun -V` keeps too many from starting at once.
    step = "srun -Q -n1 --exact bash -c 'await end; echo ran' & srun -V >/dev/null"
    script = f"for i in $(seq {count}); do {step}; done; touch end; wait"
    job = mete.submit(AWAIT + script, "-N1", "-n2", "--mem=200", "-o", "out")
    wait_until(lambda: mete.state(job) in sites.ENDED, "the steps", timeout=600)
    assert (mete.state(job), mete.read("out")) == ("COMPLETED", "ran\n" * count)
    assert rows(mete, job, "State") == ["COMPLETED"] * count


def test_step_inherits_the_jobs_gpus(site):
    script = """
        srun -n1 --exclusive bash -c 'touch up; await end' & await up
        srun -n1 --exclusive --immediate=2 true 2>/dev/null || echo busy
        srun -n1 --exclusive --gres=none touch end; wait
        srun -n1 --exclusive echo free
    """
    assert output(site, script, "-N1", "-n3", "--gres=gpu:1", "--mem=0") == ["busy", "free"]


def test_host_file_places_the_ranks(site):
    site.write("hosts", "n3\n# a comment\nn1\nn3\n")
    script = "SLURM_HOSTFILE=hosts srun -l -m arbitrary -n3 hostname | sort"
    assert output(site, script, "-N3", "-n12") == ["0: n3", "1: n1", "2: n3"]


def test_full_signal_reaches_children_and_steps_once(mete):
    listen = "trap 'echo $0' USR1; touch up-$0; until [ -e end ]; do read -t 0.05 <> <(:); done; true"
    mete.write("listen", listen)
    script = """
        bash -c ". ./listen" child & srun -N1 -n1 -r1 bash -c ". ./listen" step &
        trap 'echo script' USR1; until wait; do :; done
    """
    job = mete.submit(script, "-N2", "-o", "out")
    mete.wait_for_file("up-child")
    mete.wait_for_file("up-step")
    mete.run("scancel", "--full", "--signal=USR1", job)
    wait_until(lambda: len(mete.read("out").split()) >= 3, "three signals")
    mete.write("end", "")
    assert (mete.wait(job), sorted(mete.read("out").split())) == ("COMPLETED", ["child", "script", "step"])


def test_script_traps_a_full_signal_before_its_step_ends(mete):
    script = "trap 'exit 9' TERM; srun -N1 -n1 sh -c 'touch up-$SLURM_JOB_ID; exec sleep 600' & wait"
    jobs = [mete.submit(script, "-N2") for _ in range(4)]
    for job in jobs:
        mete.wait_for_file(f"up-{job}")
        mete.run("scancel", "-f", "-s", "TERM", job)
    assert [mete.wait(job) for job in jobs] == ["FAILED"] * 4


def test_prologs_and_epilogs(site):
    site.write("before", "#!/bin/sh\necho export A=$SLURM_PROCID b; echo unset B; echo print hello\n")
    site.write("after", "#!/bin/sh\ntouch $SLURM_SUBMIT_DIR/after-$SLURM_PROCID\n")
    site.write("outer", '#!/bin/sh\necho "$1"\n')
    hooks = "--task-prolog=$PWD/before --task-epilog=$PWD/after --prolog=./outer --epilog=./outer"
    lines = output(site, f"B=1 srun {hooks} sh -c 'echo $A$B'; ls after-0")
    assert lines == ["sh", "hello", "0 b", "sh", "after-0"]


@pytest.mark.parametrize("command", ["sbatch -W -o out --wrap 'srun -l ./flood'", "salloc -Q srun -l ./flood >out"])
def test_output_survives_agent_restarts(own, command):
    own.write("flood", f"#!/bin/bash\n{FLOOD}\n")
    client = own.spawn(command.replace(" ", " -N2 -w n1,n2 ", 1))
    own.wait_for_file("up-0")
    own.wait_for_file("up-1")
    own.cluster.kill("n2")
    own.write("down", "")
    own.wait_for_file("printed-0")
    own.cluster.restart("n2")
    own.wait_for_file("printed-1")
    own.cluster.restart("n1")
    own.cluster.restart("n2")
    assert client.wait(120) == 0
    lines = own.read("out").splitlines()
    for label in ("0: ", "1: "):
        assert [it[3:] for it in lines if it.startswith(label)] == list(map(str, range(1, 600001)))


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_lost_step_requeues_its_job(mete, node):
    step = "[ -n \"$SLURM_RESTART_COUNT\" ] || { echo $PPID >helper-$(hostname); flock -s lock sleep 600; }"
    job = mete.submit(f"srun bash -c '{step}'; echo ${{SLURM_RESTART_COUNT-0}} >>attempts", "-N2", "-w", "n1,n2")
    kill_helper(mete, node)
    wait_until(lambda: mete.state(job) == "COMPLETED", "the second attempt")
    assert mete.read("attempts") == "1\n"
    mete.run("flock lock true")


def test_lost_step_from_outside_spares_the_job(mete):
    job = mete.submit(AWAIT + "touch up; await end", "-w", "n1")
    mete.wait_for_file("up")
    with mete.spawn("srun", "--jobid", job, "sh", "-c", "echo $PPID >helper-n1; sleep 600", stderr=subprocess.PIPE) as srun:
        kill_helper(mete, "n1")
        assert ("step lost" in srun.communicate(timeout=120)[1], srun.returncode) == (True, 1)
    mete.write("end", "")
    assert (mete.wait(job), rows(mete, job, "State")) == ("COMPLETED", ["NODE_FAIL"])


@pytest.mark.long
@pytest.mark.parametrize("launcher", ["srun", "mpirun.openmpi", "mpirun.mpich", "native.openmpi", "native.mpich"])
def test_mpi_survives_a_restart_of_every_daemon(own, launcher):
    build(own, launcher.partition(".")[2] or "openmpi")
    line = f"{launcher.replace('native', 'mpirun')} ./ranks wait >out"
    if launcher.startswith("native"):
        flags = ["--gang=2", "--launcher", "--spread=node:1", "--export-all", "--", "sh", "-c", line]
        job = own.out(own.cluster.binary, "submit", "-q", *flags).rpartition("-")[2]
    else:
        job = own.submit(line, "-N2")
    own.wait_for_file("waiting")
    for daemon in (*sites.NODES, "m1", "batch"):
        own.cluster.restart(daemon)
    own.write("go", "")
    own.run(own.cluster.binary, "batch", "wait", job)
    assert own.read("out") == "0 1\n"
    assert own.read("waiting") == "once\n"


@pytest.mark.long
def test_steps_with_an_earlier_release():
    """A step on a node of an earlier release works. It survives its agent, or its loss requeues the job."""
    if not (earlier := os.environ.get("METE_EARLIER")) or not sites.IS_ROOT:
        pytest.skip("needs root and METE_EARLIER, which the long suite sets")
    if subprocess.run([earlier, "slurm", "--help"], capture_output=True, check=False).returncode:
        pytest.skip("that release has no steps")
    with sites.start_mete() as shared:
        site = shared.in_new_directory()
        command, _ = site.cluster._commands["n2"]
        command[command.index(site.cluster.binary)] = earlier
        site.cluster.restart("n2")
        assert site.out("srun -N2 -w n1,n2 echo task") == "task\ntask"
        # In 0.1.0, the agent runs the steps itself, and they cannot use containers.
        is_supervised = subprocess.check_output([earlier, "--version"], text=True).split()[1] != "0.1.0"
        refusal = site.run("srun -w n2 --container-image=none true", check=False).stderr
        assert ("older release" not in refusal) == is_supervised, refusal
        wait = "until [ -e end ]; do sleep 0.05; done"
        step = f'[ -n "$SLURM_RESTART_COUNT" ] || {{ touch up-$SLURM_PROCID; {wait}; }}'
        job = site.submit(f"srun bash -c '{step}'; echo ${{SLURM_RESTART_COUNT-0}} >>attempts", "-N2", "-w", "n1,n2")
        site.wait_for_file("up-1")
        site.cluster.restart("n2")
        if is_supervised:
            site.write("end", "")
        wait_until(lambda: site.state(job) == "COMPLETED", "the job to complete")
        assert site.read("attempts") == ("0\n" if is_supervised else "1\n")
