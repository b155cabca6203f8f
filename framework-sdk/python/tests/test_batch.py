import os
import signal

import pytest

import mete
from mete.admin import ServerWarning
from mete.batch import Batch, JobFailedError
from mete.batch.v1 import batch_pb2
from mete.testing import Cluster, wait_until


@pytest.fixture
def batch(cluster):
    with Batch() as batch:
        yield batch


@pytest.mark.parametrize(
    ("flags", "options"),
    [
        ("", {}),
        ("--array 2-8:3 --retries 2 --retry-on 75", {"array": range(2, 9, 3), "retries": 2, "retry_on": 75}),
        ("--cores 2 --memory 1GiB --env A=b", {"cores": 2, "memory": "1GiB", "env": {"A": "b"}}),
        ("--gpu-model a,b --gpu-memory 40GB", {"gpu_model": ["a", "b"], "gpu_memory": "40GB"}),
        ("--gpus 2:a100 --time 1h --out o", {"gpus": 2, "gpu_model": "a100", "time_limit": 3600, "out": "o"}),
        ("--gang 2 --constraint a=b --no-requeue", {"gang": 2, "where": "a=b", "requeue": False}),
        ("--image a/b:1 --mount /c:ro --chdir /c", {"image": "a/b:1", "mounts": ["/c:ro"], "cwd": "/c"}),
    ],
)
@pytest.mark.filterwarnings("ignore:the gang")
def test_job_equals_that_of_the_command(cluster, batch, monkeypatch, flags, options):
    theirs = cluster.run("submit", "--hold", *flags.split(), "--", "./a+b", "c").stdout.strip()
    monkeypatch.setenv("PATH", cluster.env["PATH"])
    monkeypatch.chdir(cluster.directory)
    ours = batch.submit(["./a+b", "c"], hold=True, **options).id
    ours, theirs = (batch.call(batch_pb2.GetRequest(job=it), batch_pb2.GetResponse).spec for it in (ours, theirs))
    assert ours == theirs


def test_missing_output_raises(cluster, batch):
    job = batch.submit(["seq", "3"])
    job.wait()
    (log,) = cluster.directory.parent.rglob(f"tasks/*{job.id}*/log/log")
    log.write_bytes(log.read_bytes().replace(b"stdout F 2", b"\0" * 10))
    lines = job.follow(stream="stdout")
    assert (next(lines), next(lines)) == ("1", "3")
    with pytest.raises(mete.MeteError, match="incomplete"):
        next(lines)


def test_dependent_jobs(batch):
    first = batch.submit(["sh", "-c", "echo $METE_INDEX; echo e >&2"], array=[1, 5], hold=True, key="k")
    assert batch.submit(list(first.status().command), key="k") == first == batch.job(first.id.split("-")[1])
    second = batch.submit(["pwd"], after=first)
    assert (first.why().code, second.why().code) == ("HELD", "DEPENDENCY")
    with pytest.raises(TimeoutError):
        second.wait(0.1)
    first.release()
    assert list(second.follow()) == [os.getcwd()]
    assert first.wait(0).completed == 2
    assert (first.logs(stream="stdout"), first.logs(5, stream="stderr")) == ("1\n5\n", "e\n")
    assert first.id in [it.job for it in batch.jobs(state="completed")]


def test_follows_retries_and_reports_the_failure(batch):
    job = batch.submit(["sh", "-c", "trap 'exit 3' USR1; echo $METE_ATTEMPT; sleep 1000 & wait"], retries=1)
    lines = []
    for line in job.follow():
        lines.append(line)
        wait_until(lambda: job.elements()[0].started_ms, "the start")
        job.signal(signal.SIGUSR1)
    assert lines == ["1", "2"]
    with pytest.raises(JobFailedError, match="exit code 3"):
        job.wait()
    assert job.wait(check=False).exit_code == 3


def test_follow_waits_for_the_task_to_reach_its_agent(batch, monkeypatch):
    def too_early(*_):
        patch.undo()
        raise mete.NotFoundError("NOT_FOUND", "no log")

    job = batch.submit(["sh", "-c", "echo up; sleep 1000"])
    with monkeypatch.context() as patch:
        patch.setattr("mete.batch._job.read_logs", too_early)
        assert next(job.follow()) == "up"
    job.cancel()


def test_explains_and_cancels_an_infeasible_job(batch):
    job = batch.submit(["true"], gpus=8)
    wait_until(lambda: job.why().code == "INFEASIBLE", "the reason")
    job.hold()
    assert job.why().code == "HELD"
    job.cancel()
    job.cancel()
    assert (job.state(), job.logs(), list(job.follow())) == ("cancelled", "", [])


def test_bad_arguments_submit_nothing(batch):
    before = len(batch.jobs())
    for name, value in {"array": [], "memory": "much", "role": "none", "cpus": 0, "time_limit": 0}.items():
        with pytest.raises(mete.InvalidError, match=name):
            batch.submit(["true"], **{name: value})
    with pytest.raises(mete.InvalidError, match="list of arguments"):
        batch.submit("echo hi")
    with pytest.raises(TypeError, match="'cpus'"):
        batch.submit(["true"], cpu=1)
    with pytest.raises(TypeError, match="'time_limit'"):
        batch.submit(["true"], time="1h")
    with pytest.raises(mete.UnavailableError):
        Batch(framework="other", timeout=0.5).submit(["true"])
    assert len(batch.jobs()) == before


def test_key_of_another_command_is_refused(batch):
    job = batch.submit(["echo", "a"], key="taken", hold=True)
    with pytest.raises(mete.ConflictError, match=job.id):
        batch.submit(["echo", "b"], key="taken")


@pytest.mark.filterwarnings("error::mete.admin.ServerWarning")
def test_submit_logs_that_a_job_will_borrow(caplog):
    with Cluster(batch=True) as cluster, Batch(cluster.address) as batch:
        cluster.run("quota", "set", "owner", "--guarantee", "cpu=1")
        job = batch.submit(["true"])
    assert f"job {job}: role 'batch' has no guarantee left" in caplog.text


def test_wait_reports_an_infeasible_job(batch, monkeypatch):
    monkeypatch.setattr("mete.batch._job.FIRST_CHECK", 0.05, raising=False)
    job = batch.submit(["true"], gpus=8)
    wait_until(lambda: job.why().code == "INFEASIBLE", "the reason")
    with pytest.warns(ServerWarning, match="gpu") as caught, pytest.raises(TimeoutError, match="INFEASIBLE"):
        job.wait(3)
    assert len(caught) == 1
