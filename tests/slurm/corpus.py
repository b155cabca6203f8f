"""Runs the scripts in `scripts/` on a site and collects everything that they leave.

Those in `jobs` are submitted with sbatch, and those in `login` run as on a login node. They run
concurrently, except those whose layout depends on which CPUs are free.
"""

import os
import pwd
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from mete.testing import wait_until
from sites import ENDED, HERE, SYSTEM_PATH

BIN = HERE / "scripts/bin"
SCRIPTS = sorted([*HERE.glob("scripts/jobs/*"), *HERE.glob("scripts/login/*")])
COLUMNS = "JobID,JobIDRaw,JobName,State,ExitCode,Partition,NNodes,AllocCPUS,WorkDir"
TIMEOUT = 400
ENVIRONMENT = {
    "USER": pwd.getpwuid(os.getuid()).pw_name,
    "PROJECT": "tides",
    "odd.name": "kept",
    "BASH_FUNC_module%%": '() { echo "module $*"; }',
    "BASH_ENV": str(BIN / "profile.sh"),
    # MPI as root, over loopback, on nodes that share their CPUs.
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_pml": "ob1",
    "OMPI_MCA_btl": "self,tcp",
    "OMPI_MCA_btl_tcp_if_include": "lo",
    "OMPI_MCA_oob_tcp_if_include": "lo",
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_hwloc_base_binding_policy": "none",
    "UCX_NET_DEVICES": "lo",
}


@dataclass
class Result:
    directory: Path
    command: subprocess.CompletedProcess
    jobs: list[dict[str, str]] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)


def start(site, script):
    site = site.in_new_directory()
    for name in ("logs", "variables"):
        (site.directory / name).mkdir()
    for file in (script, BIN / "app"):
        shutil.copy(file, site.directory)
    site.write("samples.txt", "liver\nheart\nlung\nskin\n")
    args = ("sbatch" if script.parent.name == "jobs" else "bash", script.name)
    try:
        command = site.run(*args, check=False, timeout=TIMEOUT, env={"CASE_DIRECTORY": str(site.directory)})
    except subprocess.TimeoutExpired:
        command = subprocess.CompletedProcess(args, -1, f"timed out under {site.name}", "")
    return Result(site.directory, command)


def drain(site):
    """A job that hangs is cancelled, and so shows up as a difference."""
    with suppress(TimeoutError):
        wait_until(lambda: not site.out("squeue", "-h"), timeout=TIMEOUT)
    site.cancel_all()


def accounting(site, first):
    """Slurm writes its records late but in order, so a last job shows when all have arrived."""
    last = site.submit("true")
    jobs = ",".join(map(str, range(first, int(last) + 1)))

    def complete():
        lines = site.out("sacct", "-XnP", f"--jobs={jobs}", f"--format={COLUMNS}").splitlines()
        rows = [dict(zip(COLUMNS.split(","), line.split("|"))) for line in lines]
        return any(row["JobID"] == last and row["State"] in ENDED for row in rows) and rows

    return wait_until(complete, "the accounting records")


def run(site, scripts):
    """Returns each script's `Result`."""
    links = site.env["PATH"].split(":")[0]
    site.env |= ENVIRONMENT | {"PATH": f"{site.directory}:{BIN}:{links}:{SYSTEM_PATH}"}
    for mpi in ("openmpi", "mpich"):
        site.run(f"mpicc.{mpi}", "-o", f"sum.{mpi}", BIN / "sum.c")
    if site.cluster:
        # Use up the short ids, which could be mistaken for other numbers in the output.
        site.run("scancel", site.submit("true", "--hold", "--array=1-20000"))
    first = int(site.submit("true"))
    drain(site)
    results = {}
    for script in scripts:
        if "# Needs an idle cluster." in script.read_text():
            results[script] = start(site, script)
            drain(site)
    rest = [it for it in scripts if it not in results]
    rest.sort(key=lambda it: not it.name.startswith(("time-", "requeue-")))  # the slowest first
    with ThreadPoolExecutor(8) as pool:
        results.update(zip(rest, pool.map(lambda it: start(site, it), rest)))
    drain(site)
    rows = accounting(site, first)
    for script, result in results.items():
        result.jobs = [row for row in rows if Path(row["WorkDir"]).is_relative_to(result.directory)]
        if site.name == "slurm" and "submission failed" in result.command.stderr:
            result.jobs = []  # Slurm records some submissions that it rejects
        files = (it for it in result.directory.rglob("*") if it.is_file() and it.name not in ("app", script.name))
        result.files = {str(it.relative_to(result.directory)): it.read_text(errors="replace") for it in files}
    return results
