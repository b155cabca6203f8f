"""Readers of users' files refuse hostile sizes within bounded CPU time and memory."""

import subprocess

import pytest

from mete.testing import Cluster

NODES = "NodeName=n1 CPUs=4\nPartitionName=p Nodes=n1\n"
IMPORT = "policy import --slurm-conf slurm.conf"
CASES = {
    "mistakes": ("policy plan -f p.toml", {"p.toml": "".join(f"[users.u{it}]\nmax_tme = 3\n" for it in range(40_000))}),
    "quote": (
        "replay t.csv --nodes 2 --node-size cpu=4",
        {"t.csv": 'JobID,User,Submit,Start,Elapsed,Timelimit,AllocTRES\n1,"' + ("x" * 999 + "\n") * 20_000},
    ),
    "includes": (IMPORT, {"slurm.conf": NODES + "Include 0"} | {f"{it}": f"Include {it + 1}" for it in range(5_000)}),
    "pattern": (IMPORT, {"slurm.conf": NODES + "Include " + "*a" * 40 + "b\nInclude absent", "a" * 200: ""}),
    "accounts": (
        f"{IMPORT} --accounts dump",
        {
            "slurm.conf": NODES,
            "dump": "Cluster - 'x'\nParent - 'root'\n"
            + "".join(f"Account - 'a{it}'\nParent - 'a{it}'\n" for it in range(20_000)),
        },
    ),
}


@pytest.fixture(scope="module")
def cluster():
    with Cluster(agents=0) as cluster:
        yield cluster


@pytest.mark.parametrize(("line", "files"), CASES.values(), ids=CASES)
def test_is_refused(cluster, tmp_path, line, files):
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    command = ["prlimit", "--cpu=30", f"--data={1 << 30}", cluster.binary, *line.split()]
    result = subprocess.run(command, cwd=tmp_path, env=cluster.env, capture_output=True, check=False)
    assert result.returncode in (1, 2), result.stderr[-1000:]
    assert b"error[" in result.stderr
