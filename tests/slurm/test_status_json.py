"""`--json` in the schema v0.0.44."""

import json
import re

import pytest
from test_status import expect, refusal

LINES = [
    *(f"{command} {{{job}}}" for command in ("scontrol show job", "sacct -j") for job in ("running", "held", "killed")),
    "squeue -j {running}",
    "squeue --only-job-state -j {held}",
    "scontrol show step {running}.0",
    "scontrol show job 999999",
    "scontrol show node n3",
    "scontrol show partition batch",
    "scontrol show reservation",
    "scontrol show licenses",
    "scontrol ping",
    "sinfo -p batch -n n3",
    "sshare -A batch",
]
# Lists that one side fills less: this Slurm neither allocates memory nor measures steps.
SHORTER = re.compile(
    r"(flags|warnings|sockets|features|run_seconds|group_minutes|tres.usage)\.\d|select_type.1"
    r"|tres.allocated.(mem|energy)|requested.(average|max|total)\."
)
# Values of which only the type is compared.
UNEQUAL = re.compile(
    # They depend on the moment.
    r"last_|(accrue|eligible|submit|start|end)_time.number|time\.(?!limit)|job_id|latency|load|free|usage|fairshare"
    # They depend on the site.
    r"|meta.command|release|version|port|hostname|disk|features|architecture|priority.number|qos$|shares_normalized"
    r"|memory.(allocated|used)|alloc_memory|tres(_alloc_str|_used|_weighted|.allocation|.configured|$)|node_sets"
    # mete does not know them.
    r"|allocating_node|association|sluid|submit_line|thread_spec|tres_bind|CPU\.|energy|distribution|srun"
    r"|boot_time|operating_system|purge_completed|shares.\d.id"
    # mete says more.
    r"|system_comment|comment\.|state\.reason|array.task$|max_nodes.number"
)


def document(site, line):
    return json.loads(site.out(f"{line} --json=v0.0.44"))


def leaves(value, path=""):
    """The values of a document by their paths. A list of TRES is indexed by their types."""
    if isinstance(value, dict):
        parts = value.items()
    elif isinstance(value, list):
        parts = [(it["type"] if isinstance(it, dict) and "count" in it else at, it) for at, it in enumerate(value)]
    else:
        return {path: value}
    return {path: type(value)()} | {at: it for key, part in parts for at, it in leaves(part, f"{path}.{key}").items()}


def test_job_documents(mete):
    job = mete.submit("exit 3", "-H", "-t5", "--gres=gpu:1")
    for line in (f"squeue -j {job}", f"scontrol show job {job}"):
        [record] = document(mete, line)["jobs"]
        assert (record["job_state"], record["hold"], record["tres_per_node"]) == (["PENDING"], True, "gres/gpu:1")
        assert record["time_limit"] == {"set": True, "infinite": False, "number": 5}
    assert document(mete, "squeue --only-job-state")["jobs"] == [{"job_id": job, "state": ["PENDING"]}]
    mete.run("scontrol", "release", job)
    mete.wait(job)
    [record] = document(mete, f"sacct -j {job}")["jobs"]
    assert (record["state"]["current"], record["exit_code"]["return_code"]["number"]) == (["FAILED"], 3)
    assert document(mete, "squeue")["jobs"] == []
    assert document(mete, "squeue --steps")["steps"] == []


def test_node_documents(mete):
    [line] = document(mete, "sinfo -p gpu -n n2")["sinfo"]
    assert (line["nodes"]["nodes"], line["partition"]["nodes"]["configured"]) == (["n2"], "n[1-3]")
    assert document(mete, "scontrol show partition gpu")["partitions"] == [line["partition"]]
    assert "real_memory: 8192" in mete.out("scontrol show node n2 --yaml")


def test_other_schemas_are_refused(mete):
    assert mete.out("squeue --json=list") == "data_parser/v0.0.44"
    assert "data_parser/v0.0.41" in refusal(mete, "sacct --json=v0.0.41")
    assert "not supported" in refusal(mete, "scontrol show config --json")


@pytest.fixture(scope="module")
def both(shared_slurm, shared_mete):
    """Slurm and mete, with the same `jobs` and a reservation. Its tests come last: the others empty the queue."""
    pair = [it.in_new_directory() for it in (shared_slurm, shared_mete)]
    for site in pair:
        common = ["-t30", "--mem=1G", "-wn3", "--mail-type=END"]
        killed = site.submit("srun false; kill -9 $$", *common)
        site.wait(killed)
        site.jobs = {
            "killed": killed,
            "held": site.submit("true", "-H", "-a1-3%2", "-c2", "-n1", "--gpus-per-task=a100:1", "-oo", "-ee", *common),
            "running": site.submit("srun sleep 600", "--gres=gpu:2", "--comment=note", *common),
        }
        expect(site, f"sacct -nPo State -j {site.jobs['running']}.0", "RUNNING")
        site.run("scontrol create ReservationName=later StartTime=now+9days Duration=60 Nodes=n1 Accounts=gpu")
    yield pair
    for site in pair:
        site.run("scontrol delete ReservationName=later")
        site.cancel_all()


@pytest.mark.long
@pytest.mark.parametrize("line", LINES)
def test_document_is_slurms(both, line):
    def read(site):
        text = json.dumps(document(site, line.format(**site.jobs))).replace(str(site.directory), "")
        for name, job in site.jobs.items():
            text = re.sub(rf'(?<=["-]){job}(?=[._](out|batch|\d)\b)', name, text)
        found = leaves(json.loads(text))
        if line.startswith("squeue"):
            found.pop(".jobs.0.gres_detail.0", None)
        return {path: it for path, it in found.items() if not SHORTER.search(path)}

    expected, actual = map(read, both)
    differences = []
    for path in sorted(expected | actual):
        pair = expected.get(path, ...), actual.get(path, ...)
        # JSON has one type of number.
        kinds = {float if type(it) is int else type(it) for it in pair}
        if len(kinds) > 1 or (pair[0] != pair[1] and not UNEQUAL.search(path)):
            differences.append(f"{path}: {pair}")
    assert not differences, "\n".join(differences)
