"""Jobs that are only in the history database."""

import pytest

import mete
from mete.admin import ServerWarning
from mete.batch import Batch
from mete.batch.v1 import batch_pb2
from mete.testing import Cluster, wait_until


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.spawn(cluster.binary, "batch", "start", "--listen=127.0.0.1:0", env={"METE_HISTORY__RECENT_JOBS": "0"})
        yield cluster


@pytest.fixture
def batch(cluster):
    with Batch() as batch:
        yield batch


def test_finds_archived_jobs(cluster, batch):
    jobs = [batch.submit(["sh", "-c", f"echo {code}; exit {code}"], cpus=0.1) for code in (0, 3)]
    wait_until(lambda: not batch.jobs(), "an empty queue")
    assert [it.job for it in batch.jobs(history=True)] == [it.id for it in reversed(jobs)]
    assert [it.job for it in batch.jobs(history=True, limit=1)] == [jobs[1].id]
    assert [it.job for it in batch.jobs(history=True, state="completed")] == [jobs[0].id]
    failed = batch.job(jobs[1].id.rpartition("-")[2])
    assert (failed.wait(check=False).exit_code, failed.why().code, failed.logs()) == (3, "EXIT_CODE", "3\n")
    assert list(cluster.directory.parent.rglob("history.db"))


def test_reports_missing_periods(batch, monkeypatch):
    gap = batch_pb2.MissingPeriod(until_ms=1000, cause="lost")
    pages = [batch_pb2.ListResponse(missing=[gap], next_page_token=token) for token in ("9", "")]
    monkeypatch.setattr(batch, "call", lambda *_: pages.pop(0))
    with pytest.warns(ServerWarning, match="ended before .* lost") as caught:
        assert batch.jobs(history=True) == []
    assert len(caught) == 1
    gap.is_temporary = True
    pages.append(batch_pb2.ListResponse(missing=[gap]))
    with pytest.raises(mete.HistoryUnavailableError):
        batch.jobs(history=True)
