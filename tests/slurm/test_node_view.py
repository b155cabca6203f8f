"""What jobs see of their node: pids, /tmp, /dev/shm and TMPDIR."""

import os
import random
import shutil
import tempfile
from pathlib import Path

import pytest

RUN = "mete run --cpus 0.1"
SUBMIT = "mete submit --wait --cpus 0.1"
# Keeps eight jobs here until all of them run.
BARRIER = "touch ready.$n; until [ $(ls ready.* | wc -l) = 8 ]; do sleep 0.05; done"
ARRAYS = {
    "sbatch": "sbatch -W -a 0-7 job.sh",
    "submit": "mete submit --wait --cpus 1 --array 0-7 -- ./job.sh",
}


@pytest.fixture(params=["/tmp", "/dev/shm"])
def scratch(request):
    """A directory that a private /tmp or /dev/shm would hide."""
    with tempfile.TemporaryDirectory(dir=request.param) as path:
        yield Path(path)


def test_shares_scratch_files(site, scratch):
    (scratch / "in").write_text("x\n")
    site.run(f"sbatch -W -o {scratch}/out --wrap 'cat {scratch}/in; srun cat {scratch}/in'")
    assert (scratch / "out").read_text() == "x\nx\n"


def test_shares_pids_and_ipc(mete):
    look = "readlink /proc/self/ns/pid /proc/self/ns/ipc"
    host = set(mete.out(look).split())
    assert set(mete.out(f"srun -N2 {look}").split()) == host
    assert host.isdisjoint(mete.out(f"{RUN} -- {look}").split())


def test_hides_other_gpus(mete):
    count = "sh -c 'ls /dev | grep ^nvidia[0-9] | wc -l'"
    assert (mete.out(f"srun -G1 {count}"), mete.out(f"srun {count}")) == ("1", "0")


@pytest.mark.parametrize("end", ["exit", "scancel $SLURM_JOB_ID; sleep 600"])
def test_kills_daemons(mete, end):
    mete.write("daemon", "#!/bin/sh\ntrap '' HUP\necho $$ >pid\nexec sleep 600\n")
    mete.wait(mete.submit(f"(env -i setsid ./daemon &); until [ -s pid ]; do sleep 0.05; done; {end}"))
    assert not Path("/proc", mete.read("pid").strip()).exists()


@pytest.mark.parametrize(
    ("given", "expected"),
    [(None, "/tmp"), ("", "/tmp"), ("{}", "{}"), ("{}/new", "{}/new"), ("{}/a/b", "/tmp"), ("{}/show", "/tmp")],
)
def test_tmpdir_is_usable(site, given, expected):
    site.write("show", '#!/bin/sh\ntest -d "$TMPDIR" && echo "$TMPDIR" >seen\n')
    env = "env -u TMPDIR" if given is None else f"env TMPDIR={given.format(site.directory)}"
    commands = [f"{env} sbatch -W show", f"{env} srun ./show", f"sbatch -W --wrap '{env} srun ./show'"]
    if site.cluster:
        commands += [f"{env} {SUBMIT} {flags} -- ./show" for flags in ("", "--gang 2", "--reuse 1 --array 0-0")]
    for command in commands:
        site.run(f"rm -rf seen new; {command}")
        assert site.read("seen").strip() == expected.format(site.directory), command
        if given == "{}/new":
            assert site.out("stat -c %a new") == "700", command


def test_replaced_tmpdir_is_reported(site):
    site.run("TMPDIR=$PWD/a/b sbatch -W -o out --wrap true")
    assert f"{site.directory}/a/b" in site.read("out")


@pytest.mark.parametrize("flags", ["", "--reuse 1 --array 0-0"])
def test_native_output_is_kept(mete, scratch, flags):
    with tempfile.NamedTemporaryFile(dir=scratch.parent) as file:
        top = Path(file.name)
        for path, options in (
            (top, f"--out {top}"),
            (top, f"--chdir {top.parent} --out {top.name}"),
            (scratch / "a", f"--out {os.path.relpath(scratch, mete.directory)}/a"),
            (scratch / "b", f"--chdir {scratch} --out b"),
        ):
            mete.run(f"{SUBMIT} {flags} {options} -- echo {options}")
            assert path.read_text() == f"{options}\n"


def test_hidden_output_fails(mete, scratch):
    (mete.directory / "link").symlink_to(scratch.parent)
    result = mete.run(f"{RUN} --out link/{scratch.name}.out -- true", check=False)
    assert result.returncode != 0
    assert "private to the task" in result.stderr


def test_kerberos_ticket_is_visible(mete, scratch):
    mete.run(f"{RUN} -- test ! -e {scratch}")
    mete.run(f"{RUN} --env KRB5CCNAME=DIR:{scratch} -- test -e {scratch}")


@pytest.mark.parametrize("via", ARRAYS)
def test_pids_differ(mete, via):
    mete.write("job.sh", f"#!/bin/sh\nn=$METE_INDEX; {BARRIER}; hostname >>hosts; sh -c 'echo $$ $PPID' >>pids; true\n")
    mete.run(ARRAYS[via])
    assert len(set(mete.read("hosts").split())) > 1
    assert len(set(mete.read("pids").split())) == 16


def genome(seed):
    """About 40,000 bases of random genes, each after a ribosome binding site."""
    rng = random.Random(seed)
    codons = [a + b + c for a in "ACG" for b in "ACGT" for c in "ACGT"]
    lines = [f">genome{seed}"]
    for _ in range(50):
        spacer = "".join(rng.choices("ACGT", k=80))
        lines.append(f"{spacer}AGGAGGTAATCAATG{''.join(rng.choices(codons, k=rng.randrange(150, 350)))}TAA")
    return "\n".join(lines) + "\n"


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("prodigal"), reason="prodigal needs `cargo xtask setup --long`")
@pytest.mark.parametrize("via", ARRAYS)
def test_prodigal_matches_shell(mete, via):
    """Prodigal copies a pipe to a file in the working directory, which it names after its pid."""
    for n in range(8):
        mete.write(f"g{n}.fa", genome(n))
    expected = [mete.run(f"cat g{n}.fa | prodigal -q -f gff").stdout for n in range(8)]
    assert all(f"genome{n}\t" in genes for n, genes in enumerate(expected))
    # The pipes stay open until all eight copies are being written.
    mete.write("job.sh", f"#!/bin/sh\nn=$METE_INDEX\n(cat g$n.fa; {BARRIER}) | prodigal -q -f gff -o genes$n.gff\n")
    mete.run(ARRAYS[via])
    assert [mete.read(f"genes{n}.gff") for n in range(8)] == expected
