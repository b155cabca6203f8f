"""Open MPI and MPICH programs under `srun` and `mpirun`.

`./ranks` prints the lowest rank on each rank's node: "0 0 2" is two ranks on one node and one on another.
"""

import shutil
import sys
from pathlib import Path

import pytest
import sites

ENV = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    # The simulated nodes share a machine, which may have fewer CPUs than they report.
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_hwloc_base_binding_policy": "none",
    "OMPI_MCA_btl_tcp_if_include": "lo",
    "OMPI_MCA_oob_tcp_if_include": "lo",
    "UCX_NET_DEVICES": "lo",
}

each_mpi = pytest.mark.parametrize("mpi", ["openmpi", pytest.param("mpich", marks=pytest.mark.long)])


def build(site, mpi):
    if not shutil.which(f"mpicc.{mpi}"):
        pytest.skip(f"{mpi} needs `cargo xtask setup --long`")
    site.env |= ENV
    site.run(f"mpicc.{mpi}", "-o", "ranks", sites.HERE / "mpi_ranks.c")


def output(site, options, script):
    job = site.submit(f"set -e\n{script}", "-o", "out", "-e", "err", *options.split())
    assert site.wait(job) == "COMPLETED", site.read("err")
    return site.read("out").splitlines()


@each_mpi
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("-n2", "0 0"),
        ("-N2 -n3", "0 0 2"),
        pytest.param("-N1 -n2 -c2", "0 0", marks=pytest.mark.long),
        pytest.param("-N3 --ntasks-per-node=2", "0 0 2 2 4 4", marks=pytest.mark.long),
    ],
)
def test_launchers_start_one_rank_for_each_task(mete, mpi, options, expected):
    build(mete, mpi)
    assert output(mete, options, f"srun ./ranks\nmpirun.{mpi} ./ranks") == [expected] * 2


@pytest.mark.long
@each_mpi
def test_ranks_find_each_other_in_every_kind_of_step(mete, mpi):
    build(mete, mpi)
    steps = {
        "srun --mpi=pmi2 ./ranks": "0 0 2 2",
        "srun --mpi=pmix -m cyclic ./ranks": "0 1 0 1",
        "srun -N1 -n1 ./ranks": "0",
        "srun -n2 sh -c './ranks >/dev/null && ./ranks'": "0 1",
        f"srun -n2 '{sys.executable}' -c 'import subprocess; subprocess.run(\"./ranks\")'": "0 1",
        f"mpirun.{mpi} -n 3 ./ranks": "0 0 2",
    }
    assert output(mete, "-N2 --ntasks-per-node=2", "\n".join(steps)) == list(steps.values())


@each_mpi
@pytest.mark.parametrize(
    ("command", "code", "reason"),
    [
        ("./ranks abort", 7, "task 1 called MPI_Abort"),
        ("./ranks crash", 143, "before MPI_Finalize"),
        ("sh -c '[ $SLURM_PROCID = 0 ] || exit 5; ./ranks'", 5, "before MPI_Init"),
    ],
    ids=["abort", "crash", "absent"],
)
def test_a_failed_rank_ends_the_step(mete, mpi, command, code, reason):
    build(mete, mpi)
    result = mete.run(f"srun -N2 {command}", check=False)
    assert reason in result.stderr
    assert result.returncode == code


def test_only_pmix_clients_need_libpmix(mete):
    build(mete, "openmpi")
    mete.write("broken/libpmix.so.2", "")
    mete.env["LD_LIBRARY_PATH"] = str(mete.directory / "broken")
    script = "srun echo plain\nsrun env -u LD_LIBRARY_PATH ./ranks || echo $?"
    assert output(mete, "-n2", script) == ["plain", "plain", "1"]
    assert "install libpmix" in mete.read("err")


def test_mpi_option(mete):
    assert mete.out("srun --mpi=list").split()[-3:] == ["none", "pmi2", "pmix"]
    assert "invalid MPI type 'lam'" in mete.run("srun --mpi=lam true", check=False).stderr
    assert "\nPMI" not in mete.out("srun --mpi=none env")


def test_a_client_with_a_wrong_id_is_disconnected(mete):
    mete.write(
        "client",
        """#!/bin/bash
        for id in $((PMI_ID + 1)) $PMI_ID; do
            exec 3<>/dev/tcp/${PMI_PORT/://}
            echo cmd=initack pmiid=$id >&3
            read -r answer <&3
            echo "${answer:-closed}"
        done""",
    )
    assert mete.out("srun ./client").split() == ["closed", "cmd=initack"]


@pytest.mark.long
def test_libpmi2_exchanges_values(mete):
    if not Path("/usr/include/slurm/pmi2.h").exists():
        pytest.skip("libpmi2 needs `cargo xtask setup --long`")
    mete.run("cc", "-o", "client", sites.HERE / "pmi2_client.c", "-lpmi2")
    lines = output(mete, "-N2 -n3", "srun --mpi=pmi2 ./client | sort\nsrun ./client | sort")
    assert lines == ["0 from=1 from=0", "1 from=2 from=0", "2 from=0 from=2"] * 2


@pytest.mark.long
@each_mpi
@pytest.mark.parametrize(("options", "expected"), [("-n 2", "0 0"), ("-N 2 -n 3", "0 0 2")])
def test_mpirun_in_a_script_from_mete_submit(mete, mpi, options, expected):
    build(mete, mpi)
    mete.write("job.sh", f"#!/bin/sh\n#SBATCH {options} -o out --export=ALL\nmpirun.{mpi} ./ranks\n")
    job = mete.out(mete.cluster.binary, "submit", "--cpus=2", "job.sh")
    mete.run(mete.cluster.binary, "batch", "wait", job, check=False)
    assert mete.read("out").splitlines() == [expected]


@pytest.mark.long
@each_mpi
def test_secure_cluster_whose_nodes_share_a_host_name_and_dev_shm(mpi):
    with sites.start_mete(secure=True) as secure:
        site = secure.in_new_directory()
        build(site, mpi)
        assert output(site, "-N2 --ntasks-per-node=2", f"srun ./ranks\nmpirun.{mpi} ./ranks") == ["0 0 2 2"] * 2
