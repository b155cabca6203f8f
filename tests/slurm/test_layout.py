"""How the batch framework lays out, numbers and ends Slurm jobs."""

import re

import pytest
import sites
from mete.testing import wait_until

UNTIL_GO = "until [ -e go ]; do sleep 0.05; done"

# Options: nodes, tasks per node, CPUs per node, task count, GPUs on the first node.
LAYOUTS = {
    "-N2": "2 1(x2) 1(x2) - -",
    "-N3 -n7": "3 4,2,1 4,2,1 7 -",
    "--exclusive -N2 -n5 --mem=0": "2 3,2 4(x2) 5 2",
}
MORE_LAYOUTS = {
    "-J plain": "1 1 1 - -",
    "-n6": "2 4,2 4,2 6 -",
    "-n3 -c3": "3 1(x3) 3(x3) 3 -",
    "-N1-5": "3 1(x3) 1(x3) - -",
    "-N1-3 -n2": "2 1(x2) 1(x2) 2 -",
    "--ntasks-per-node=2": "1 2 2 2 -",
    "--ntasks-per-node=2 -n5 --gres=gpu:2": "3 2(x2),1 2(x3) 5 2",
    "-w n1,n3": "2 1(x2) 1(x2) - -",
    "-w n3 -n6": "2 2,4 2,4 6 -",
    "--exclusive -c2": "1 2 4 - 2",
    "-G3": "2 1(x2) 1(x2) - 2",
    "-n3 --gpus-per-task=1": "2 2,1 2,1 3 2",
    "-G2 --gpus-per-task=1": "1 2 2 2 2",
    "-G2 --ntasks-per-gpu=2": "1 4 4 4 2",
    "--gres=gpu:2 --cpus-per-gpu=2 --mem-per-gpu=1G": "1 4 4 - 2",
    "-O -n9 -N2": "2 5,4 1(x2) 9 -",
    "--spread-job -n5": "3 2(x2),1 2(x2),1 5 -",
}


@pytest.mark.parametrize("options", [*LAYOUTS, *(pytest.param(it, marks=pytest.mark.long) for it in MORE_LAYOUTS)])
def test_layout(site, options):
    names = ("NNODES", "TASKS_PER_NODE", "JOB_CPUS_PER_NODE", "NTASKS", "GPUS_ON_NODE")
    job = site.submit("echo " + " ".join(f"${{SLURM_{it}--}}" for it in names), "-oout", *options.split())
    assert site.wait(job) == "COMPLETED"
    assert site.read("out").strip() == (LAYOUTS | MORE_LAYOUTS)[options]


@pytest.mark.long
def test_memory_per_cpu_limits_the_tasks_of_a_node(mete):
    mete.run("sbatch -W -n3 --mem-per-cpu=4G -oout --wrap 'echo $SLURM_TASKS_PER_NODE'")
    assert mete.read("out") == "2,1\n"


def test_refuses_what_no_nodes_can_hold(site):
    for options in ("-c5", "--mem=20G", "-G9", "-N2 -n9 --ntasks-per-node=2", "-w nx"):
        result = site.run(f"sbatch {options} --wrap true", check=False)
        message = "Invalid node name specified" if "nx" in options else "Requested node configuration is not available"
        assert result.returncode == 1 and message in result.stderr, options


def test_array_of_multi_node_jobs(mete):
    script = f"""
        echo $SLURM_JOB_ID $SLURM_NNODES ${{SLURM_RESTART_COUNT--}} >> log
        touch started.$SLURM_ARRAY_TASK_ID.$SLURM_RESTART_COUNT; {UNTIL_GO}"""
    job = int(mete.submit(script, "-N2", "-n3", "--array=5-6%1", "-o%j.out"))
    after = mete.submit("true", f"--dependency=afternotok:{job + 1},afterok:{job + 2}")
    assert int(after) == job + 3
    mete.wait_for_file("started.5.")
    mete.run("mete", "batch", "cancel", job + 1)
    mete.wait_for_file("started.6.")
    mete.run("mete", "batch", "requeue", job + 2)
    mete.wait_for_file("started.6.1")
    mete.write("go", "")
    assert mete.wait(after) == "COMPLETED"
    assert mete.read("log").splitlines() == [f"{job + 1} 2 -", f"{job + 2} 2 -", f"{job + 2} 2 1"]
    assert re.search(rf"JOB {job + 1} ON n\d CANCELLED AT \S+ DUE to SIGNAL Terminated \*", mete.read(f"{job + 1}.out"))


def test_output_names_the_time_limit(mete):
    job = mete.submit("touch started; sleep 600", "-N2", "-t10", "-oout")
    mete.wait_for_file("started")
    mete.cluster.run("batch", "set", job, "--time", "1s")
    assert mete.wait(job) == "TIMEOUT"
    assert re.search(rf"\*\*\* JOB {job} ON n\d CANCELLED AT \S+ DUE TO TIME LIMIT \*\*\*", mete.read("out"))


@pytest.mark.long
@pytest.mark.parametrize("secure", [False, True])
def test_whole_unequal_nodes_across_restarts_and_a_lost_node(secure):
    with sites.start_mete(secure=secure) as site:
        cluster = site.cluster
        cpus = site.out("sinfo -h -n n3 -o %c")
        cluster.add_agent(cpus=1, memory="2GiB")
        script = f"""
            echo $SLURM_NODELIST $SLURM_JOB_CPUS_PER_NODE >> log
            touch started.$SLURM_ARRAY_TASK_ID.$SLURM_RESTART_COUNT; {UNTIL_GO}
            rm go; srun -N$SLURM_NNODES -n$SLURM_NNODES printenv METE_MEMORY_BYTES | sort | xargs >> log"""
        job = site.submit(script, "-N2", "-xn1,n2", "--exclusive", "--mem=0", "--array=0-1", "--deadline=now+1hour")
        site.wait_for_file("started.0.")
        cluster.restart("batch")
        site.write("go", "")
        site.wait_for_file("started.1.")
        # The node is lost while the framework is away.
        cluster.kill("batch")
        cluster.kill("n4")
        cluster.run("node", "rm", "n4", "--yes")
        cluster.restart("batch")
        site.wait(job, "COMPLETED,PENDING")
        cluster.add_agent(cpus=1, memory="1GiB")
        site.write("go", "")
        site.wait(job, "COMPLETED")
        assert site.read("log").splitlines() == [
            *[f"n[3-4] {cpus},1", f"{2 << 30} {8 << 30}", f"n[3-4] {cpus},1"],
            *[f"n[3,5] {cpus},1", f"{1 << 30} {8 << 30}"],
        ]
        cluster.restart("batch")
        assert site.out(f"sacct -XnP -o nodelist -j {job}").split() == ["n[3-4]", "n[3,5]"]
        wait_until(lambda: not cluster.json("framework", "show", "batch")[0]["claims"], "no claims")
        assert int(site.submit("true")) == int(job) + 3


@pytest.mark.long
def test_an_allocation_that_is_ending_survives_a_restart():
    with sites.start_mete() as site:
        job = site.submit(f"touch started; {UNTIL_GO}; exit 3", "-N2", "-wn1,n2")
        site.wait_for_file("started")
        site.cluster.kill("n2")
        site.write("go", "")
        wait_until(lambda: site.cluster.json("node", "show", "n1")[0]["tasks"] == 0, "the script to end")
        site.cluster.restart("batch")
        assert site.state(job) in {"RUNNING", "COMPLETING"}
        site.cluster.restart("n2")
        site.wait(job)
        assert site.out(f"sacct -XnP -o state,exitcode,nodelist -j {job}") == "FAILED|3:0|n[1-2]"


@pytest.mark.long
def test_preempting_one_node_requeues_the_whole_job():
    with sites.start_mete() as site:
        site.run("mete quota set gpu --guarantee cpu=6 --grace 1s --yes")
        site.run("mete quota set / --count ansys=1 --yes")
        job = site.submit(f"touch started.$SLURM_RESTART_COUNT; {UNTIL_GO}", "-n11", "--licenses=ansys:1")
        site.wait_for_file("started.")
        assert site.wait(site.submit("true", "-pgpu", "-wn3", "-c4")) == "COMPLETED"
        site.wait_for_file("started.1")
        assert site.wait(site.submit("true", "-pgpu", "-n6")) == "COMPLETED"
        site.wait_for_file("started.2")
        site.write("go", "")
        assert site.wait(job) == "COMPLETED"
