"""A site's features and GPU types, deadlines, and changes to what a job asks for."""

import pytest
import sites
from mete.testing import wait_until

SHAPE = "echo $SLURM_JOB_NUM_NODES $SLURM_JOB_CPUS_PER_NODE ${SLURM_GPUS_ON_NODE:-0} >shape"


@pytest.fixture(scope="module")
def shared_mixed():
    """Adds the nodes n4 and n5, which have features."""
    if not sites.IS_ROOT:
        pytest.skip("simulated nodes need root")
    with sites.start_mete(batch_flags=["--gpu-type=ampere=a100_80gb"]) as site:
        site.cluster.add_agent("--gpus=off", "--label=skylake=true", "--label=ib=true")
        site.cluster.add_agent("--gpus=off", "--label=icelake=true")
        yield site


@pytest.fixture
def mixed(shared_mixed):
    yield shared_mixed.in_new_directory()
    shared_mixed.cancel_all()


def field(site, job, letter):
    return site.out(f"squeue -h -t all -j {job} -o %{letter}")


@pytest.mark.parametrize(
    ("features", "count", "nodes"),
    [("skylake|icelake", 2, "n[4-5]"), ("skylake|icelake&ib", 1, "n4"), ("(skylake&zen)|icelake", 1, "n5")],
)
def test_alternative_features(mixed, features, count, nodes):
    job = mixed.submit("true", "--wait", "-C", features, f"-N{count}")
    assert field(mixed, job, "N") == nodes
    assert "not available" in mixed.run(f"! sbatch -C '{features}' -N{count + 1} --wrap true").stderr


@pytest.mark.parametrize("name", ["A100", "nvidia_a100-sxm4-80gb", "ampere"])
def test_a_sites_gpu_types(mixed, name):
    job = mixed.submit(f"srun --gres=gpu:{name}:1 true && {SHAPE}", "--wait", f"--gres=gpu:{name}:2")
    assert mixed.read("shape") == "1 1 2\n"
    assert name in field(mixed, job, "b")


@pytest.mark.parametrize("name", ["a10", "a100_40gb", "1g.10gb"])
def test_an_unknown_gpu_type_lists_the_others(mixed, name):
    errors = mixed.run(f"! sbatch --gres=gpu:{name}:1 --wrap true").stderr
    assert "Requested node configuration is not available" in errors
    assert "the types are a100 (NVIDIA A100-SXM4-80GB)" in errors


@pytest.mark.parametrize(
    ("options", "change", "shape"),
    [
        ("-N1", "NumCPUs=3", "1 3 0"),
        ("-N1", "NumNodes=2", "2 1(x2) 0"),
        ("-c3", "CPUsPerTask=2 NumCPUs=2 MinCPUsNode=2", "1 2 0"),
        ("--gres=gpu:2", "Gres=gpu:a100:1", "1 1 1"),
    ],
)
def test_a_held_job_changes_its_size(site, options, change, shape):
    job = site.submit(SHAPE, "-H", options)
    site.run(f"scontrol update JobId={job} {change} && scontrol release {job}")
    assert (site.wait(job), site.read("shape").strip()) == ("COMPLETED", shape)


@pytest.mark.parametrize(
    ("options", "change", "shape"),
    [
        ("-N3 -c2", "NumNodes=1", "1 2 0"),
        ("-wn1", "ReqNodeList= NumNodes=2", "2 1(x2) 0"),
        ("-n12", "NumCPUs=4", "1 4 0"),
        ("-n2 -x n[2-3]", "ExcNodeList= NumTasks=8 Gres=gpu:A100:1", "2 4(x2) 1"),
    ],
)
def test_a_waiting_job_starts_once_it_fits(mete, options, change, shape):
    blocker = mete.submit("sleep 600", "-wn1", "-c4")
    mete.wait(blocker, "RUNNING")
    job = mete.submit(SHAPE, *options.split())
    wait_until(lambda: field(mete, job, "r") == "Resources", "its claim")
    mete.run(f"scontrol update JobId={job} {change}")
    assert (mete.wait(job), mete.read("shape").strip()) == ("COMPLETED", shape)
    assert "no longer pending" in mete.run(f"! scontrol update JobId={blocker} NumCPUs=1").stderr


def test_features_and_mail_change(mixed):
    job = mixed.submit("true", "-H", "-Cskylake")
    for refused in ("Features=zen", "NumCPUs=99", "NumNodes=x", "MailType=END MailUser=-x"):
        mixed.run(f"! scontrol update JobId={job} {refused}")
    mixed.run(f"scontrol update JobId={job} Features='zen|icelake' MailType=END MailUser=a@example.org")
    assert "MailUser=a@example.org MailType=END" in mixed.out("scontrol", "show", "job", job)
    mixed.run("scontrol", "release", job)
    assert (mixed.wait(job), field(mixed, job, "N,%f")) == ("COMPLETED", "n5,zen|icelake")


def test_one_element_gets_more_time(site):
    job = site.submit("sleep 600", "-a1-2", "-t5")
    site.wait(job, "RUNNING")
    site.run(f"scontrol update JobId={job}_2 TimeLimit=20 && scontrol update JobId={job}_2 TimeLimit+=5")

    def have_their_limits():
        return sorted(site.out(f"squeue -hj {job} -o %K=%l", check=False).split()) == ["1=5:00", "2=25:00"]

    wait_until(have_their_limits, "the new limit")
    if site.cluster:
        site.cluster.restart("batch")
        wait_until(have_their_limits, "the limit after a restart")


def test_a_minimum_past_the_deadline_is_refused(site):
    site.run("! sbatch --deadline=now+600 --time-min=11 --wrap true")


@pytest.mark.parametrize("options", [[], ["-t60", "--time-min=2"], ["-N2"]])
def test_the_limit_ends_by_the_deadline(site, options):
    job = site.submit("sleep 600", "--deadline=now+599", *options)
    site.wait(job, "RUNNING")
    assert field(site, job, "l") == "9:00"


def test_a_job_ends_when_its_minimum_no_longer_fits(mete):
    job = mete.submit("true", "-H", "--deadline=now+1hour", "--time-min=30")
    mete.run(f"scontrol update JobId={job} Deadline=now+1802")
    assert mete.wait(job) == "DEADLINE"
