"""Shared fixtures. A module that needs another kind of cluster overrides `cluster`."""

import os

import dask
import pytest

from mete.testing import Cluster


@pytest.fixture(scope="module")
def cluster():
    with Cluster(cpus=2, memory="2GiB", batch=True) as cluster:
        yield cluster


@pytest.fixture(scope="session", autouse=True)
def dask_scratch_space(tmp_path_factory):
    """Dask never removes its scratch directory."""
    directory = os.fspath(tmp_path_factory.mktemp("dask"))
    with pytest.MonkeyPatch.context() as patch, dask.config.set(temporary_directory=directory):
        patch.setenv("DASK_TEMPORARY_DIRECTORY", directory)
        yield


@pytest.fixture(autouse=True)
def environment(request, monkeypatch):
    """Point clients at the test's `cluster`, and away from any that the developer uses."""
    for name in ("METE_MASTER", "METE_CONTEXT", "METE_CREDENTIALS"):
        monkeypatch.delenv(name, raising=False)
    empty = request.getfixturevalue("tmp_path_factory").mktemp("environment")
    for name in ("METE_CONFIG", "METE_SOCKET_DIR", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, os.fspath(empty / name.lower()))
    if "cluster" in request.fixturenames:
        for name, value in request.getfixturevalue("cluster").variables.items():
            monkeypatch.setenv(name, value)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Add the daemons' logs to the report of a failed test."""
    report = yield
    if report.failed:
        for value in (getattr(item, "funcargs", None) or {}).values():
            if isinstance(value, Cluster):
                report.sections.append(("cluster logs", value.logs()))
    return report
