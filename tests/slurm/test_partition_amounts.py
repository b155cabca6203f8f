"""A job with several partitions gets the default CPUs and memory of the one in which it starts."""

import pytest
import sites
from test_status import expect

RULES = """\
SelectTypeParameters=CR_CPU_Memory
PartitionName=a Nodes=n1 State=DOWN PriorityTier=2 DefMemPerCPU=100 DefCpuPerGPU=1
PartitionName=b Nodes=n2 DefMemPerCPU=300 DefCpuPerGPU=2
PartitionName=c Nodes=n3 DefMemPerNode=700
PartitionName=d Nodes=n3 DefMemPerGPU=900
"""

POLICY = """
[partitions]
a = { nodes = "n1", state = "down", tier = 2, default_memory_per_cpu = "100MiB", default_cpus_per_gpu = 1 }
b = { nodes = "n2", default_memory_per_cpu = "300MiB", default_cpus_per_gpu = 2 }
c = { nodes = "n3", default_memory = "700MiB" }
d = { nodes = "n3", default_memory_per_gpu = "900MiB" }
wide = { nodes = "n1", tier = 1, default_cpus = 4, default_memory = "200MiB" }
huge = { default_memory = "1TiB" }
"""

REPORT = "echo $SLURM_JOB_PARTITION $SLURM_CPUS_ON_NODE ${SLURM_MEM_PER_CPU--} ${SLURM_MEM_PER_NODE--}"


@pytest.fixture(scope="module")
def on_mete():
    if not sites.IS_ROOT:
        pytest.skip("simulated nodes need root")
    with sites.start_mete() as site:
        site.write("policy.toml", POLICY)
        site.run("mete policy apply -f policy.toml --yes")
        yield site


@pytest.fixture(scope="module")
def on_slurm():
    if not sites.can_start_slurm():
        pytest.skip("needs root and Slurm")
    with sites.start_slurm(RULES) as site:
        yield site


@pytest.fixture(params=["on_mete", pytest.param("on_slurm", marks=pytest.mark.long)])
def site(request):
    shared = request.getfixturevalue(request.param)
    yield shared.in_new_directory()
    shared.cancel_all()


def expect_billed(site, job, cpus, memory):
    command = f"sacct -nPX -j {job} -o AllocTRES | grep -oE '(billing|cpu|mem)=[^,]*' | xargs"
    expect(site, command, f"billing={cpus} cpu={cpus} mem={memory}")


@pytest.mark.parametrize(
    ("options", "update", "seen", "memory"),
    [
        ("-pa,b", "", "b 1 300 -", "300M"),
        ("-pa,c", "", "c 1 - 700", "700M"),
        ("-pa,b -G1", "", "b 2 300 -", "600M"),
        ("-pa,d -G1", "", "d 1 - -", "900M"),
        ("-pa,b -G1 --mem=150", "", "b 2 - 150", "150M"),
        ("-pa,b", "Partition=c", "c 1 - 700", "700M"),
        ("-pa,b", "MinCPUsNode=2", "b 2 300 -", "600M"),
        ("-pa,b -G1", "MinMemoryCPU=150", "b 2 150 -", "300M"),
    ],
)
def test_amounts_follow_the_partition(site, options, update, seen, memory):
    job = site.submit(f"{REPORT} >seen; srun true", *options.split(), *(["--hold"] if update else []))
    if update:
        site.run(f"scontrol update JobId={job} {update} && scontrol release {job}")
    assert (site.wait(job), site.read("seen").strip()) == ("COMPLETED", seen)
    expect_billed(site, job, seen.split()[1], memory)


@pytest.mark.parametrize("site", ["on_mete"], indirect=True)
def test_each_attempt_has_its_own_amounts(site):
    script = f"{REPORT} $SLURM_TRES_PER_TASK >$SLURM_JOB_ID; mv $SLURM_JOB_ID seen$SLURM_ARRAY_TASK_ID; sleep 600"
    job = site.submit(script, "-pwide,b", "-a0-1", "--hold")
    site.cluster.restart("batch")
    site.run(f"scontrol release {job}")
    for name, seen in {"seen0": "wide 4 - 200 cpu=4\n", "seen1": "b 1 300 -\n"}.items():
        site.wait_for_file(name)
        assert site.read(name) == seen
    site.cluster.restart("batch")
    expect(site, f"squeue -h -j {job} -o '%K %P %C %m' | sort | xargs", "0 wide 4 200M 1 b 1 300M")
    expect_billed(site, f"{job}_1", 1, "300M")

    site.run(f"scancel {job}_0")
    expect(site, "squeue -h -w n1")
    site.run(f"rm seen1; scontrol requeue {job}_1")
    site.wait_for_file("seen1")
    assert site.read("seen1") == "wide 4 - 200 cpu=4\n"
    expect_billed(site, f"{job}_1", 4, "200M")


@pytest.mark.parametrize("site", ["on_mete"], indirect=True)
def test_job_can_use_the_larger_memory(site):
    result = site.run("""srun -pa,huge,c sh -c 'dd if=/dev/zero of=/dev/null bs=200M count=1 && echo $SLURM_JOB_ID'""")
    assert "partition 'huge' is left out" in result.stderr
    job = result.stdout.strip()
    assert site.wait(job) == "COMPLETED"
    site.cluster.restart("batch")
    expect_billed(site, job, 1, "700M")
