"""The options of `sbatch`, `srun` and `salloc`, and unusual scripts."""

import re
import shlex

import pytest

# A valid value for each option in Slurm's help that needs one, and the options that it needs.
VALUES = {
    "account": "batch",
    "acctg-freq": "task=30",
    "array core-spec cores-per-socket cpus-per-task delay-boot gpus gpus-per-node mincpus nice nodes ntasks": "1",
    "ntasks-per-core ntasks-per-node ntasks-per-socket sockets-per-node switches thread-spec threads": "1",
    "extra-node-info threads-per-core time time-min": "1",
    "bb bcast-exclude cluster-constraint comment container-id job-name mcs-label wckey": "x",
    "reservation": "",
    "bbf export-file": "/dev/null",
    "begin": "now",
    "chdir container": "/tmp",
    "clusters": "mete",
    "constraint": "a100 -G1",
    "cpu-freq gpu-freq": "low",
    "cpus-per-gpu": "1 -G1",
    "deadline": "now+1hour -t1",
    "dependency": "singleton",
    "distribution": "block",
    "epilog prolog task-epilog task-prolog": "/bin/true",
    "error input output": "/dev/null",
    "exclude nodelist": "n1",
    "export": "ALL",
    "gid het-group priority relative tmp uid": "0",
    "gpu-bind": "closest -G1",
    "gpus-per-socket": "1 --sockets-per-node=1",
    "gpus-per-task": "1 -n1",
    "gres": "gpu:1",
    "gres-flags": "disable-binding",
    "licenses power": "''",
    "mail-type": "END",
    "mail-user": "root",
    "mem mem-per-cpu": "100",
    "mem-per-gpu": "100 -G1",
    "mpi profile": "none",
    "nodefile": "nodes",
    "partition": "batch",
    "qos": "normal",
    "signal": "USR1@60",
    "slurmd-debug": "error",
    "tres-bind": "gres/gpu:closest -G1",
    "tres-per-task": "cpu=1",
    "wrap": "true",
}
VALUES = {name: value for names, value in VALUES.items() for name in names.split()}
WORDS = {name: shlex.split(f"--{name}={value}") for name, value in VALUES.items()}

# These need a terminal or a job, or would not return, so `--usage` ends the command once they are read.
PARSED_ONLY = {"hold", "jobid", "no-allocate", "pty", "reboot"}

# The reference for 25.11 is 26.05, which added these.
SINCE_26_05 = r"\w+ --container-type|srun --(async|ignore-signals|parsable)"
# Its help still lists these.
REMOVED = r"\w+ --power|salloc --get-user-env"


def attempt(site, command, name):
    """Runs a command with one option, and returns its exit code and messages."""
    words = WORDS.get(name, [f"--{name}"])
    if command == "srun" and name == "wait":
        words = ["--wait=5"]
    if name in PARSED_ONLY:
        words = [f"--{name}=1" if name == "jobid" else f"--{name}", "--usage"]
    operands = {"sbatch": ["--wrap=true"], "srun": ["tasks" if name == "multi-prog" else "true"], "salloc": ["true"]}
    prefix = ["salloc", "-n1", ":", "-n1"] if name == "het-group" else ["salloc"] if name == "relative" else []
    done = site.run(*prefix, command, *words, *operands[command], check=False, timeout=60)
    return done.returncode, done.stderr


@pytest.mark.long
@pytest.mark.parametrize("command", ["sbatch", "srun", "salloc"])
def test_accepts_most_of_slurms_options(slurm, mete, command):
    names = sorted(set(re.findall(r"^ +(?:-\w,? +)?--([\w-]+)", slurm.out(command, "--help"), re.MULTILINE)))
    names = [it for it in names if not re.fullmatch(f"{SINCE_26_05}|{REMOVED}", f"{command} --{it}")]
    for site in (slurm, mete):
        site.write("nodes", "n1\n")
        site.write("tasks", "0 true\n")
    refused, unexplained = [], {}
    for name in names:
        # Slurm refuses some options for want of a plugin, but must understand how they are written.
        assert not re.search("unrecognized|requires an arg|allow an arg", attempt(slurm, command, name)[1]), name
        slurm.cancel_all()
        code, errors = attempt(mete, command, name)
        if code and f"--{name} is not supported" in errors:
            refused.append(name)
        elif code:
            unexplained[name] = errors
    print(f"{command}: {len(names) - len(refused)} of {len(names)} accepted; refused: {refused}")
    assert not unexplained
    assert len(names) > 70
    assert len(refused) <= 0.1 * len(names)


@pytest.mark.parametrize(
    "options", ["--reservation= --time-min=5", "-d afterany:9999999", "--ntasks-per-socket=1 --switches=1"]
)
def test_runs_despite(site, options):
    site.run(f"sbatch -W {options} --wrap true", timeout=30)


def test_afterok_on_an_unknown_job(site):
    done = site.run("sbatch -W -d afterok:9999999 --wrap true", check=False, timeout=30)
    assert (done.returncode, "Job dependency problem" in done.stderr) == (1, True)


def test_names_the_cluster(site):
    assert re.fullmatch(r"Submitted batch job \d+ on cluster mete", site.out("sbatch -M mete --wrap true"))
    assert re.fullmatch(r"\d+;mete", site.out("sbatch -M mete --parsable --wrap true"))
    site.run("! sbatch -M other --wrap true")


def test_verbose_lists_the_options(site):
    lines = site.run("sbatch -vH -n2 --wrap true").stderr.splitlines()
    assert {"sbatch: defined options", "sbatch: ntasks              : 2", "sbatch: end of defined options"} < set(lines)


def test_script_reaches_the_node_as_bytes(site):
    (site.directory / "job.sh").write_bytes(b"#!/bin/sh\n# caf\xe9\necho caf\xe9\n")
    site.run("sbatch -W -o out job.sh")
    assert (site.directory / "out").read_bytes() == b"caf\xe9\n"


def test_options_must_be_utf_8(mete):
    (mete.directory / "job.sh").write_bytes(b"#!/bin/sh\n#SBATCH -o caf\xe9\n")
    assert "line 2: #SBATCH lines must be UTF-8" in mete.run("! sbatch job.sh").stderr
    assert "UTF-8" in mete.run(r"! sbatch --wrap $'echo caf\xe9'").stderr


def test_long_script(site):
    site.submit(f"wc -c <<'END'\n{'0123456789' * 33_500}\nEND", "-W", "-o", "out")
    assert site.read("out") == "335001\n"


def test_host_file_selects_nodes(mete):
    mete.write("hosts", "n3\nn2\nn3\n")
    mete.submit("echo $SLURM_JOB_NODELIST", "-W", "-o", "out", env={"SLURM_HOSTFILE": "hosts"})
    assert mete.read("out") == "n[2-3]\n"


def test_outage_has_slurms_text(mete):
    mete.cluster.kill("batch")
    try:
        errors = mete.run("! mete --timeout 1s slurm sbatch --wrap true").stderr
    finally:
        mete.cluster.restart("batch")
    assert "sbatch: error: Batch job submission failed: Unable to contact slurm controller" in errors
