"""`sbatch`, `mete slurm link`, and Slurm scripts under `mete submit`."""

import re
from pathlib import Path

import pytest


def output(site, line, **options):
    """Runs a line of bash in which `sbatch` waits for its job, and returns the job's output."""
    site.run(line, env={"SBATCH_WAIT": "1", "SBATCH_OUTPUT": "out"}, **options)
    return site.read("out").strip()


def test_defaults_and_exit_code(site):
    site.write(
        "job.sh",
        '#!/bin/sh\n#BATCH --array=1-3\necho "$SLURM_JOB_NAME $A $2" >&2\nexit 3\n',
    )
    done = site.run("A=1 sbatch -W job.sh -o 'x y'", check=False)
    job = re.fullmatch(r"Submitted batch job (\d+)\n", done.stdout)[1]
    assert (done.returncode, site.read(f"slurm-{job}.out")) == (3, "job.sh 1 x y\n")


def test_precedence_with_a_script_on_stdin(site):
    script = "#!/bin/sh\n#SBATCH -J a -p batch --tasks-per-n 2#was 8\n"
    script += "echo $SLURM_JOB_NAME $SLURM_JOB_PARTITION $SLURM_NTASKS_PER_NODE"
    assert (
        output(site, "SBATCH_JOB_NAME=b SBATCH_PARTITION=gpu sbatch -QJc", input=script)
        == "c gpu 2"
    )


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("--export=all,B=3", "1/3"),
        ("--export=NONE", "/"),
        ("--export=B", "/2"),
        ("--export-file=vars", "4,5/"),
    ],
)
def test_export(site, option, expected):
    site.write("vars", "A=4,5\0")
    if (site.name, option) == ("slurm", "--export-file=vars"):
        option += " --export=ALL"  # without it, 26.05 ignores the file, contrary to its manual
    assert output(site, f"A=1 B=2 sbatch {option} --wrap 'echo $A/$B'") == expected


def test_pid_and_hint(site):
    line = "sbatch -e none --hint=nomultithread --wrap 'srun echo $((SLURM_TASK_PID - $$)) $SLURM_THREADS_PER_CORE'"
    assert output(site, line) == "0 1"


def test_input_append_umask_and_limits(site):
    site.write("wrap.in", "input\n")
    site.write("out", "old\n")
    line = "umask 027; ulimit -Ss 4000; sbatch -i %x.in --open-mode=append --wrap 'cat; umask; ulimit -s'"
    assert output(site, line).split() == ["old", "input", "0027", "4000"]


@pytest.mark.parametrize(
    ("arguments", "script", "code", "message"),
    [
        ("--bogus", "", 255, "unrecognized option '--bogus'"),
        ("", "#!/bin/sh\n#SBATCH --mem=1.5G\n", 255, "Invalid --mem specification"),
        ("", "#!/bin/sh\r\n", 1, "DOS line breaks"),
        ("", "true\n", 1, "does not look like a batch script"),
        ("--wrap true x", "", 1, "Script arguments not permitted"),
        (
            "-p nope",
            "#!/bin/sh\n",
            1,
            "Batch job submission failed: Invalid partition name specified",
        ),
        ("-L nope", "#!/bin/sh\n", 1, "Batch job submission failed"),
        ("--deadline=2020-01-01", "#!/bin/sh\n", 1, "Batch job submission failed"),
        ("--test-only -N2 -c2", "#!/bin/sh\n", 0, "using 4 processors on nodes n["),
    ],
)
def test_submits_nothing(site, arguments, script, code, message):
    done = site.run(f"sbatch {arguments}", input=script, check=False)
    assert (done.returncode, done.stdout) == (code, "")
    assert message in done.stderr


def test_names_what_it_ignores_or_refuses(mete):
    script = "\ufeff#!/bin/sh\n#PBS -l ncpus=8\n#SBATCH --mail-type=END -G1 -C a100 -o new/%x/out\necho ran\n"
    assert "line 2: #PBS is not supported" in mete.run("! sbatch", input=script).stderr
    assert "Requested reservation is invalid" in mete.run("! SBATCH_RESERVATION=x sbatch --wrap true").stderr
    assert (
        "no mail is sent: the site has no mail program"
        in mete.run("sbatch -W --ignore-pbs", input=script).stderr
    )
    assert mete.read("new/sbatch/out") == "ran\n"


def test_link_keeps_foreign_files(mete):
    mete.write("bin/srun", "foreign")
    assert "bin/srun exists" in mete.run("! mete slurm link bin").stderr
    assert mete.out("ls bin; cat bin/srun") == "srun\nforeign"
    assert (
        mete.out(
            "rm bin/srun; mete slurm link bin && mete slurm link bin && bin/sbatch -V"
        )
        == "slurm 25.11.0"
    )


@pytest.mark.parametrize("prefix", ["", "srun"])
def test_flags_of_mete_update_the_variables(mete, prefix):
    names = "$SLURM_CPUS_PER_TASK $SLURM_CPUS_ON_NODE $SLURM_JOB_CPUS_PER_NODE $SLURM_MEM_PER_NODE"
    mete.write(
        "job",
        f"#!/bin/sh\n#SBATCH -c4 --mem=1G\n#BATCH --memory 200MiB\n{prefix} echo {names}\n",
    )
    done = mete.run("mete run -f job --cpus 2")
    assert done.stdout == "2 2 2 200\n"
    assert "line 3: #BATCH applies" in done.stderr


def test_mete_submit_takes_slurms_spellings(mete):
    options = "-t INFINITE -t 2- -o run-%J --exclusive --mem=0 --signal=USR1@90 --hint=nomultithread"
    mete.write("job", f"#!/bin/sh\n#SBATCH {options}\necho $SLURM_CPUS_ON_NODE\n")
    assert mete.out("mete submit --wait job >&2 && cat run-[0-9]*") == "4"


def test_mete_submit_hands_a_script_to_sbatch(mete):
    mete.write("job", "#!/bin/sh\n#SBATCH -N2\nsrun echo $SLURM_NNODES\n")
    job = mete.out("mete submit --wait -q job").split()[0].rpartition("-")[2]
    assert mete.read(f"slurm-{job}.out") == "2\n2\n"

    mete.write("job", "#!/bin/sh\n#SBATCH -n1\n#SBATCH hetjob\n#SBATCH -n1\necho $SLURM_HET_SIZE\n")
    assert mete.out("mete run -f job") == "2"
    assert "heterogeneous" in mete.run("! mete submit --cpus 2 job").stderr


@pytest.mark.parametrize(
    ("flag", "line", "expected"),
    [("", "", "[1]"), ("--export-all=false", "", "[]"), ("", "#BATCH --export-all=false", "[]")],
)
def test_mete_withholds_variables_from_a_slurm_script(mete, flag, line, expected):
    mete.write("job", f'#!/bin/sh\n#SBATCH -J x\n{line}\necho "[$A]"\n')
    assert mete.out(f"A=1 mete run {flag} -f job") == expected


@pytest.mark.parametrize(
    ("line", "error"),
    [("#SBATCH -A unknown", "unknown"), ("#SBATCH -n1\n#PBS -V", "#PBS"), ("#SBATCH --test-only", "sbatch")],
)
def test_mete_submit_refuses(mete, line, error):
    mete.write("job", f"#!/bin/sh\n{line}\ntrue\n")
    assert error in mete.run("! mete submit job").stderr


@pytest.mark.long
@pytest.mark.parametrize(
    "option", ["", "--export=ALL", "--export=NONE", "--export=A=7", "--export=B", "--export=ALL,A=7", "--get-user-env"]
)
def test_lmod_works_as_under_slurm(slurm, mete, option):
    if not Path("/etc/profile.d/lmod.sh").exists():
        pytest.skip("Lmod needs `cargo xtask setup --long`")
    script = """#!/bin/bash
    module use modules 2>/dev/null && module load tool
    echo "${TOOL-none} ${A-none} ${B-none} $(command -v tool || echo none) $HOME $USER"
    """
    results = []
    for site in (slurm, mete):
        site.write("modules/tool.lua", 'setenv("TOOL", "loaded")')
        site.write("mine/tool", "")
        line = f"env -i $(env | grep -E '^(METE|SBATCH|SLURM)_') PATH=mine:$PATH HOME=/a A=1 B=2 sbatch {option}"
        results.append(output(site, line, input=script).replace(str(site.directory), "").replace("/mine", "mine"))
    assert results[1] == results[0]
    assert results[0].startswith("none" if option in ("", "--export=ALL") else "loaded")


def test_hostname_is_the_nodes_only_in_the_script(site):
    line = "HOSTNAME=login sbatch -w n2 --wrap 'printenv HOSTNAME; HOSTNAME=mine srun printenv HOSTNAME'"
    assert output(site, line).split() == ["n2", "mine"]
