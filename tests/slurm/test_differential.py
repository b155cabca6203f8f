"""Typical scripts leave the same files, variables, states and exit codes under Slurm and mete.

METE_SCRIPTS selects scripts by a regular expression.
"""

import difflib
import os
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase

import corpus
import pytest
from sites import HERE

# Variables that mete does not set. The manual must name each of them.
OMITTED = [
    "SLURM_CONF",
    "SLURM_WORKING_CLUSTER",
    "SLURM_SRUN_COMM_*",
    "SLURM_STEP_LAUNCHER_PORT",
    "SLURM_CPU_BIND*",
    "SLURMD_TRES_BIND",
    "SLURM_PACK_SIZE",
    "SLURM_*_PACK_GROUP_*",
]

# The reference for 25.11 is 26.05, which added these.
SINCE_26_05 = r"^SLURM_(JOB_(EXCLUSIVE|OVERSUBSCRIBE|SLUID)\w*=.*|STEP_?ID=-5)\n"

# Differences that the manual states, and the lines that they may affect. They count as unequal.
DOCUMENTED = {}


def normalizations(script, result):
    """Everything that may differ between two runs, as patterns and their replacements."""
    submissions = sorted({int(re.match(r"\d+", job["JobID"])[0]) for job in result.jobs})
    ids = {str(it): f"<job {number}>" for number, it in enumerate(submissions)}
    ids |= {job["JobIDRaw"]: ids[re.match(r"\d+", job["JobID"])[0]] for job in result.jobs}
    rules = [
        # Paths, pids, ids and times.
        (re.escape(str(result.directory)), "<directory>"),
        (r"(?<=^SLURM_TASK_PID=)\d+", "<pid>"),
        (r"^(SLURM_JOB_(START|END)_TIME)=\d{10}$", r"\1=<time>"),
        (r"\d+", lambda number: ids.get(number[0], number[0])),
        (r"\d{4}-\d\d-\d\dT[\d:]{8}", "<time>"),
        (r"(?<=<time>\.)\d{3}", "<milliseconds>"),
        # Which nodes and which GPU, but not how many.
        (r"\bslurmstepd-n\d", "slurmstepd"),
        (r"\bn[123]\b", "<node>"),
        (r"\bn\[(1-2|2-3|1,3)\]", "<two nodes>"),
        (r"^(CUDA_VISIBLE_DEVICES|SLURM_(JOB|STEP)_GPUS)=[01]$", r"\1=<gpu>"),
        # Notices that depend on timing, or on this Slurm's lack of a task plugin.
        (r"^srun: (Job .* step creation \w+ disabled|Step created for).*\n", ""),
        (r"^\S+ error: _handle_signal_container: failed signal 18 .* No such process\n", ""),
        (r"^srun: cluster configuration lacks support for cpu binding\n", ""),
        # mete's sacct omits the uid, as the manual says.
        (r"\|CANCELLED by \d+", "|CANCELLED"),
        (SINCE_26_05, ""),
    ]
    if not re.search("--account|-A ", script.read_text()):
        # The default account is the user's in Slurm and the partition's in mete, as the manual says.
        rules.append((r"(?<=^SLURM_JOB_ACCOUNT=)\w+", "<default>"))
    if script.name.startswith("farm-"):
        # Concurrent steps are numbered in any order.
        rules.append((r"^(SLURM_STEP_?ID)=\d+", r"\1=<step>"))
    return rules


def describe(script, result):
    """The normalized result as lines of text."""
    rules = normalizations(script, result)
    is_parallel = re.search("srun|mpirun|mpiexec", script.read_text())

    def normalize(text):
        for pattern, replacement in rules:
            text = re.sub(pattern, replacement, text, flags=re.MULTILINE)
        return text

    def section(name, text):
        lines = normalize(text).splitlines(keepends=True)
        if name.startswith("variables/"):
            lines = sorted(it for it in lines if not any(fnmatchcase(it, f"{key}=*") for key in OMITTED))
        elif is_parallel:
            lines.sort()  # tasks write in any order
        return [f"{normalize(name)}: {line!r}" for line in lines or [""]]

    sections = [section("exit code", str(result.command.returncode)), section("stdout", result.command.stdout)]
    sections += [section("job", "|".join(job.values())) for job in result.jobs]
    sections += [section(name, text) for name, text in result.files.items()]
    return [line for lines in sorted(sections) for line in lines]


def differences(script, expected, actual):
    lines = difflib.unified_diff(describe(script, expected), describe(script, actual), n=0)
    return [{"-": "slurm ", "+": "mete  "}[it[0]] + it[1:] for it in list(lines)[2:] if it[0] != "@"]


def is_refused_by_name(script, result):
    """Nothing was submitted, and the error names one of the script's directives."""
    directives = re.findall(r"^#SBATCH ([\w-]+)", script.read_text(), re.MULTILINE)
    is_named = set(directives) & set(re.findall(r"[\w-]+", result.command.stderr))
    return result.command.returncode > 0 and not result.jobs and bool(is_named)


def verdict(script, expected, actual):
    lines = differences(script, expected, actual)
    if not lines:
        return "equal"
    print(f"--- {script.name}", actual.command.stderr, sep="\n")
    if is_refused_by_name(script, actual):
        return "refused"
    print(*lines, sep="\n")
    allowed = DOCUMENTED.get(script.name)
    return "documented" if allowed and all(re.match(allowed, it) for it in lines) else "different"


@pytest.mark.long
def test_scripts_behave_as_under_slurm(slurm, mete):
    scripts = [it for it in corpus.SCRIPTS if re.search(os.environ.get("METE_SCRIPTS", ""), it.name)]
    if "pmix" not in slurm.out("srun --mpi=list 2>&1"):
        # Debian builds 26.05 without PMIx.
        scripts = [it for it in scripts if "--mpi=pmix" not in it.read_text()]
    with ThreadPoolExecutor() as pool:
        expected, actual = pool.map(corpus.run, [slurm, mete], [scripts] * 2)
    for script in scripts:
        # A script that is broken on both sides would prove nothing.
        if not re.search("fail|rejected|cancel|time-limit", script.name):
            assert {job["State"] for job in expected[script].jobs} == {"COMPLETED"}, expected[script]
    counts = Counter(verdict(it, expected[it], actual[it]) for it in scripts)
    print(f"{len(scripts)} scripts: {dict(counts)}")
    assert not counts["different"]
    assert len(scripts) - counts["equal"] <= 0.05 * len(corpus.SCRIPTS)


def test_the_manual_names_the_omitted_variables():
    manual = (HERE.parents[1] / "docs/reference/slurm.md").read_text()
    assert [name for name in OMITTED if f"`{name}`" not in manual] == []
