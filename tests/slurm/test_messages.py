"""What the commands say when a job is refused, waits or fails."""

import pytest


def test_aftercorr_gives_each_element_its_reason(mete):
    parent = mete.submit("[ $SLURM_ARRAY_TASK_ID = 1 ] && sleep 600", "-a0-1")
    child = mete.submit("true", "-a0-1", f"-daftercorr:{parent}")
    mete.wait(parent, "FAILED,RUNNING")
    assert sorted(mete.out(f"squeue -hj {child} -o '%K %r %E'").splitlines()) == [
        f"0 DependencyNeverSatisfied aftercorr:{parent}",
        f"1 Dependency aftercorr:{parent}",
    ]


def test_out_of_memory_has_slurms_exit_code(mete):
    job = mete.submit("head -c 200M /dev/zero | tail", "--mem=30M")
    assert mete.wait(job) == "OUT_OF_MEMORY"
    assert mete.out(f"sacct -XnPj {job} -o exitcode") == "0:125"
    assert f"Detected 1 oom_kill event in StepId={job}.batch." in mete.read(f"slurm-{job}.out")


@pytest.mark.parametrize("export", ["ALL", "NONE"])
def test_a_bad_interpreter_is_named_in_the_error_file(site, export):
    job = site.submit("#!/bin/nope\n", f"--export={export}", "-e", "errors")
    assert site.wait(job) == "FAILED"
    assert site.read("errors").endswith(" error: execve(): bad interpreter(/bin/nope): No such file or directory\n")


def test_srun_does_not_blame_the_network_for_memory(mete):
    errors = mete.run("! srun --mem=30M python3 -c '[1] * 30_000_000'").stderr
    assert "OUT_OF_MEMORY" in errors
    assert "lost the connection" not in errors


@pytest.mark.parametrize("script", ["#!/bin/nope\n", "#SBATCH -i nope", "#SBATCH -D nope"])
def test_a_failed_start_shows_its_cause(mete, script):
    job = mete.submit(script)
    assert mete.wait(job) == "FAILED"
    assert "No such file" in mete.out(f"scontrol show job {job} | grep SystemComment=")


def test_an_unknown_excluded_node_is_refused(site):
    assert "Invalid node name" in site.run("! sbatch -x n9 --wrap true").stderr


def test_an_unknown_partition_lists_the_known_ones(mete):
    errors = mete.run("! sbatch -p nope --wrap true").stderr
    assert "not one of batch" in errors
    assert "[slurm.partitions]" in errors


def test_updating_an_element_names_its_array(mete):
    job = mete.submit("true", "-H", "-a0-1")
    errors = mete.run(f"! scontrol update jobid={job}_0 timelimit=20").stderr
    assert f"only the whole array, {job}, can be changed" in errors
