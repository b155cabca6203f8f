"""`mete submit`, job files and `Batch.submit` offer the same options, with the same effect."""

import os
import re
import signal

import pytest

import mete
from mete.batch import Batch, Executor
from mete.batch._spec import JobOptions
from mete.batch.v1 import batch_pb2
from mete.types.v1 import types_pb2

# An option has one name everywhere, apart from these spellings. None marks what is not a job option.
FLAG_NAMES = {
    **dict.fromkeys(["wait", "session"]),
    "file": "script",
    "device": "devices",
    "licence": "licences",
    "mount": "mounts",
}
KEY_NAMES = {
    **dict.fromkeys(["schema", "run.command"]),
    "mail.on": "mail_on",
    "mail.to": "mail_to",
    "run.beside": "sidecars",
    "task.count": "array",
    "task.min": "gang_min",
    "task.pinned": "cores",
    "limits.cpus": "cpu_limit",
    "limits.pids": "pids_limit",
    "limits.io": "io_limit",
}
PYTHON_NAMES = {
    "cwd": "chdir",
    "huge_pages": "pages",
    "time_limit": "time",
    "where": "constraint",
}
# These are tables, so the command line takes them from a file.
WITHOUT_FLAG = {"init", "sidecars"}
IN_GPUS_KEY = {"gpu_model", "gpu_memory"}


@pytest.fixture
def batch(cluster, monkeypatch):
    monkeypatch.chdir(cluster.directory)
    with Batch() as batch:
        yield batch


@pytest.fixture
def flags(cluster):
    text = cluster.run("submit", "--help").stdout.partition("The job:")[2].partition("Global options:")[0]
    names = [it.replace("-", "_") for it in re.findall(r"(?m)^  (?:-\w,|   ) --([\w-]+)", text)]
    return {FLAG_NAMES.get(it, it) for it in names} - {None} | WITHOUT_FLAG


def spec(batch, job):
    result = batch.call(batch_pb2.GetRequest(job=str(job).strip()), batch_pb2.GetResponse).spec
    # `Cluster.run` prepends the directory of its binary.
    result.environment.pop("PATH", None)
    return result


def test_python_matches_flags(flags):
    assert {PYTHON_NAMES.get(it, it) for it in JobOptions.__annotations__} == flags - {"no_requeue"}


def test_job_files_match_flags(cluster, flags, tmp_path):
    def known_keys(prefix):
        path = tmp_path / "job.toml"
        path.write_text(f"{prefix}zzz = 1")
        error = cluster.run("submit", str(path), check=False).stderr
        return [prefix + it for it in re.findall(r"`(\w+)`", error.partition("expected")[2])]

    keys = [key for top in known_keys("") for key in known_keys(f"{top}.") or [top]]
    assert {KEY_NAMES.get(it, it.rpartition(".")[2]) for it in keys} - {None} | IN_GPUS_KEY == flags


CASES = [
    ("--time 1h --time-min 5m", "limits = {time = '1h', time_min = '5m'}", {"time_limit": "1h", "time_min": 300}),
    ("--kill-grace 1m", "limits.kill_grace = '1m'", {"kill_grace": 60}),
    ("--io-weight 50", "task.io_weight = 50", {"io_weight": 50}),
    ("--io-limit 1G", "limits.io = '1GiB/s'", {"io_limit": 1 << 30}),
    (
        "--io-limit read=2MB,write-iops=50 --io-weight 1000",
        "limits.io = 'write-iops=50, read=2MB'\ntask.io_weight = 1000",
        {"io_limit": "read=2MB,write-iops=50", "io_weight": 1000},
    ),
    ("--no-reclaim", "limits.no_reclaim = true", {"no_reclaim": True}),
    ("--signal usr2@5m", "ends.signal = 'USR2@5m'", {"signal": "usr2@5m"}),
    ("--signal USR1", "ends.signal = '10'", {"signal": signal.SIGUSR1}),
    (
        "--mail-on all,time-limit-90,array-tasks --mail-to u1",
        "mail = {on = ['all', 'time-limit-90', 'array-tasks'], to = 'u1'}",
        {"mail_on": ["all", "time-limit-90", "array-tasks"], "mail_to": "u1"},
    ),
    ("--checkpoint 30m", "ends.checkpoint = '30m'", {"checkpoint": 1800}),
    ("--checkpoint notice", "ends.checkpoint = 'notice'", {"checkpoint": "notice"}),
    ("--requeue", "ends.requeue = true", {"requeue": True}),
    ("--no-requeue", "ends.no_requeue = true", {"requeue": False}),
    ("--end-with-device", "ends.end_with_device = true", {"end_with_device": True}),
    ("--switches 2@1h", "places.switches = '2@1h'", {"switches": "2@1h"}),
    ("--switches 1", "places.switches = 1", {"switches": 1}),
    (
        "--gang 2 --share-node",
        "task = {count = 2, gang = true}\nplaces.share_node = true",
        {"gang": 2, "share_node": True},
    ),
    ("-it", "run = {stdin = true, tty = true}", {"stdin": True, "tty": True}),
    ("--slurm-names", "run.slurm_names = true", {"slurm_names": True}),
    ("--gang 2 --launcher", "task = {count = 2, gang = true, launcher = true}", {"gang": 2, "launcher": True}),
    ("--priority -3 --cpus 0.2", "task = {priority = -3, cpus = 0.2}", {"priority": -3, "cpus": 0.2}),
    ("--device fpga=2", "task.devices = {fpga = 2}", {"devices": {"fpga": 2}}),
    ("--env A=b=c --chdir d", "run = {env = {A = 'b=c'}, chdir = 'd'}", {"env": {"A": "b=c"}, "cwd": "d"}),
    ("--image a --shm-size 1G", "run = {image = 'a', shm_size = '1G'}", {"image": "a", "shm_size": "1G"}),
    (
        "--image a --pull never --network own --entrypoint sh --entrypoint=-c",
        "run = {image = 'a', pull = 'never', network = 'own', entrypoint = ['sh', '-c']}",
        {"image": "a", "pull": "never", "network": "own", "entrypoint": ["sh", "-c"]},
    ),
    (
        None,
        "run = {image = 'a', shm_size = '1G', init = [{image = 'b'}], beside = [{image = 'c'}]}",
        {
            "image": "a",
            "shm_size": "1G",
            "init": [types_pb2.Container(image="b")],
            "sidecars": [types_pb2.Container(image="c")],
        },
    ),
]


@pytest.mark.parametrize(("words", "toml", "options"), CASES, ids=["-".join(it[2]) for it in CASES])
@pytest.mark.filterwarnings("ignore:the gang")
def test_same_job(cluster, batch, tmp_path, words, toml, options):
    path = tmp_path / "job.toml"
    path.write_text(toml)
    expected = spec(batch, batch.submit(["true"], hold=True, **options))
    for arguments in filter(None, [[str(path)], words and words.split()]):
        assert spec(batch, cluster.run("submit", "--hold", *arguments, "--", "true").stdout) == expected


@pytest.mark.parametrize("name", ["partition", "qos", "reservation"])
def test_names_need_policy(cluster, batch, name):
    with pytest.raises(mete.PolicyError):
        batch.submit(["true"], **{name: "a"})
    assert "error[POLICY]" in cluster.run("submit", f"--{name}=a", "--", "true", check=False).stderr


def test_script(cluster, batch, tmp_path):
    path = tmp_path / "a+b.sh"
    path.write_text("#!/bin/sh\necho $1\n")
    job = batch.submit(["hi"], script=path)
    assert spec(batch, job) == spec(batch, cluster.run("submit", str(path), "--", "hi").stdout)
    assert list(job.follow()) == ["hi"]
    for text in ("", "#!/bin/sh\r\n", "#!/bin/sh\n#SBATCH -c 2\n"):
        path.write_text(text)
        with pytest.raises(mete.InvalidError, match="script"):
            batch.submit(script=path)


def test_export_all(batch, monkeypatch):
    names = ["A", "B", "METE_A", "CUDA_VISIBLE_DEVICES", "SLURM_JOB_ID"]
    for name in names:
        monkeypatch.setenv(name, "1")
    exported = spec(batch, batch.submit(["true"], hold=True, export_all=True, env={"B": "2"})).environment
    assert {it: exported[it] for it in names if it in exported} == {"A": "1", "B": "2"}


def test_invalid_options(batch):
    for name, value in [("signal", "USR9"), ("signal", "USR1@0s"), ("shm_size", "1G"), ("time_min", 0)]:
        with pytest.raises(mete.InvalidError, match=name):
            batch.submit(["true"], **{name: value})
    with pytest.raises(mete.InvalidError, match="shm_size"):
        batch.submit(["true"], image="a", shm_size=64)


def test_zero_kill_grace(batch):
    assert spec(batch, batch.submit(["true"], hold=True, kill_grace=0)).kill_grace_ms == 1


def test_image_flag_keeps_file_keys(cluster, batch, tmp_path):
    path = tmp_path / "job.toml"
    path.write_text("run = {entrypoint = ['e'], mounts = ['/data']}")
    job = cluster.run("submit", "--hold", "--image=a", str(path)).stdout
    [main] = spec(batch, job).containers.containers
    assert (main.image, list(main.command), len(main.mounts)) == ("a", ["e"], 1)


@pytest.mark.parametrize("flag", ["--pull=missing", "--network=own", "--entrypoint=e"])
def test_flag_needs_image(cluster, flag):
    assert "need an --image" in cluster.run("submit", "--hold", flag, "--", "true", check=False).stderr


@pytest.mark.parametrize("name", ["lr=0.1", "résumé", "训练", "a/b", "plain-"])
def test_any_name(cluster, batch, name):
    job = batch.submit(["true"], hold=True, name=name)
    assert spec(batch, job) == spec(batch, cluster.run("submit", "--hold", f"--name={name}", "true").stdout)
    assert (job.status().full_name or job.id.rpartition("-")[0]) == name


def test_default_environment(cluster, monkeypatch):
    monkeypatch.setenv("A", "1")
    monkeypatch.setenv("METE_EXPORT_ALL", "true")
    with Batch() as batch:
        jobs = [batch.submit(["true"], hold=True, **it) for it in ({}, {"export_all": False}, {"image": "a"})]
        assert ["A" in spec(batch, it).environment for it in jobs] == [True, False, False]


def test_dropped_variables_are_logged_once(cluster, monkeypatch, caplog):
    monkeypatch.setenv("A", "1")
    with Batch(cluster.address) as batch:
        batch.submit(["true"], hold=True, export_all=False)
        assert not caplog.messages
        for _ in range(2):
            batch.submit(["true"], hold=True)
    assert [it.startswith("the job does not get A, ") for it in caplog.messages] == [True]


def test_executor_follows_the_default_environment(cluster, monkeypatch):
    monkeypatch.setenv("A", "1")
    monkeypatch.setenv("METE_EXPORT_ALL", "true")
    with Executor(1, cpus=0.1) as pool:
        assert pool.submit(os.getenv, "A").result() == "1"


def test_only_failed_elements_run_again(cluster, batch):
    job = batch.submit(["sh", "-c", "echo $METE_INDEX >>ran; test -e fixed -o $METE_INDEX != 1"], array=3, cpus=0.1)
    job.wait(check=False)
    assert [it.index for it in job.failed()] == [1]
    (cluster.directory / "fixed").touch()
    job.requeue(failed=True)
    job.wait()
    assert sorted((cluster.directory / "ran").read_text().split()) == ["0", "1", "1", "2"]
    with pytest.raises(mete.NotFoundError):
        job.requeue(failed=True)


def test_claim_with_switches():
    terms = mete.Claim(cpus=1, gang=2, switches="1@30m")._message.terms
    assert (terms.max_switches, terms.switch_wait_ms) == (1, 1_800_000)
