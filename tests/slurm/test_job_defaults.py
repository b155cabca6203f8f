"""What the site policy gives jobs that do not say: time limits, requeues, files, steps and the cluster's name."""

import pytest
import sites
from mete.testing import wait_until
from test_status import expect, refusal

POLICY = """
[cluster]
name = "uni"
default_partition = "team"
append_output = true
kill_on_bad_exit = true
max_job = { "gpu/a100" = 1 }

[partitions.team]
nodes = "n1"
tier = 10

[partitions.brief]
nodes = "n2"
max_time = "2s"
default_memory = "200MiB"

[partitions.spare]
suspend = false
nodes = "n1"
band = "spill"
requeue = false

[partitions.paused]
state = "down"
tier = 20
max_time = "1m"

[partitions.course]
needs_booking = true

[quota.root]
defaults = { grace = "0s" }
"""


@pytest.fixture(scope="module")
def shared_site():
    if not sites.IS_ROOT:
        pytest.skip("simulated nodes need root")
    with sites.start_mete() as site:
        site.write("policy.toml", POLICY)
        site.run("mete policy apply -f policy.toml --yes")
        yield site


@pytest.fixture
def site(shared_site):
    yield shared_site.in_new_directory()
    shared_site.cancel_all()


def test_time_follows_the_partition(site):
    first = site.submit("sleep 600", "-pbrief,team", "-c4")
    site.wait(first, "RUNNING")
    result = site.run("sbatch --parsable -pbrief,team --wrap 'echo $METE_TIME_LIMIT >limit; sleep 600'")
    assert "keeps the default" not in result.stderr
    assert site.wait(result.stdout.strip()) == "TIMEOUT"
    assert site.read("limit") == "2\n"
    assert "UNLIMITED" not in site.out(f"sacct -nX -o TimeLimit -j {result.stdout}")
    expect(site, f"squeue -h -j {first} -o '%T %P %l'", "RUNNING team UNLIMITED")


def test_native_job_has_one_size(site):
    result = site.run("mete submit --partition brief,team -- true")
    assert "in partition 'brief', the job keeps the default memory of 'team'" in result.stderr


def test_later_partition_lifts_the_time_limit(site):
    job = site.submit("echo ${METE_TIME_LIMIT-none} >limit", "-ppaused,team")
    assert (site.wait(job), site.read("limit")) == ("COMPLETED", "none\n")
    expect(site, f"sacct -nPX -o Partition,TimeLimit -j {job}", "team|UNLIMITED")


def test_stated_time_must_suit_every_partition(site):
    job = site.submit("true", "-pbrief,team", "--hold")
    assert "partitions.brief.max_time" in refusal(site, f"scontrol update JobId={job} TimeLimit=10")


def test_preempted_job_runs_again_only_on_request(site):
    script = "echo ran; touch $SLURM_JOB_NAME; test -e done || sleep 600"
    options = {"once": [], "twice": ["--requeue"]}
    jobs = [site.submit(script, "-pspare", "-c2", f"-J{name}", "-o%x.out", *it) for name, it in options.items()]
    for name in options:
        site.wait_for_file(name)
    site.submit("touch done", "-c4")
    site.wait(jobs[0], "PREEMPTED")
    site.wait(jobs[1], "COMPLETED")
    assert [site.read(f"{it}.out").splitlines().count("ran") for it in options] == [1, 2]


def test_output_is_appended(site):
    for command in ("sbatch -W -o log {} --wrap 'echo new'", "srun -o log {} echo new"):
        for option, text in {"": "old\nnew\n", "--open-mode=truncate": "new\n"}.items():
            site.write("log", "old\n")
            site.run(command.format(option))
            assert site.read("log") == text


def test_failed_task_ends_its_step(site):
    site.write("task", '#!/bin/sh\ntest $SLURM_PROCID = 0 && exit 3\nuntil test -e go; do sleep 0.1; done; touch "$1"')
    assert site.wait(site.submit("srun ./task killed", "-n2")) == "FAILED"
    job = site.submit("srun -K0 ./task spared", "-n2", "-olog")
    site.wait_for_file("log")
    wait_until(lambda: "exit code 3" in site.read("log"), "the first task's end")
    site.write("go", "")
    site.wait(job)
    assert [(site.directory / it).exists() for it in ("killed", "spared")] == [False, True]


def test_cluster_has_its_name(site):
    job, name = site.submit("#SBATCH -M uni\nsrun -M uni printenv SLURM_CLUSTER_NAME", "-W", "-olog").split(";")
    assert (name, site.read("log")) == ("uni", "uni\n")
    for option in ("", "--clusters uni", "-M mete"):
        expect(site, f"sacct {option} -nPX -o Cluster -j {job}", "uni")
    expect(site, "sacctmgr -nP show cluster uni format=Cluster", "uni")
    expect(site, "scontrol show config | awk '/^ClusterName/ { print $3 }'", "uni")
    assert '"uni"' in site.out("scontrol show licenses --json")
    site.run("sreport cluster utilization clusters=uni")
    for command in ("sbatch -M x --wrap true", "srun -M x true", "sinfo -M x", "sreport cluster utilization x"):
        assert "No cluster 'x'" in site.run(f"! {command}").stderr


def test_partition_needs_a_booking(site):
    assert "needs_booking" in refusal(site, "sbatch -p course --wrap true")
    site.run("scontrol create reservation Reservation=lab Start=now Duration=10 Nodes=n3 Users=root")
    assert site.wait(site.submit("true", "-pcourse", "--reservation=lab")) == "COMPLETED"


def test_feature_names_the_gpu_type(site):
    assert "cluster.max_job" in refusal(site, "sbatch -G2 -C a100 --wrap true")
    assert site.wait(site.submit("true", "-G1", "-Ca100")) == "COMPLETED"
    job = site.submit("true", "-G1", "-Ca100", "--hold")
    site.run(f"scontrol update JobId={job} Features=")
    assert "a100" not in site.out(f"scontrol show job {job}")
