"""Fixtures that yield a `Site` in an empty directory, and cancel the jobs that a test leaves."""

import pytest
import sites


@pytest.fixture(scope="session")
def shared_mete():
    if not sites.IS_ROOT:
        pytest.skip("simulated nodes need root")
    with sites.start_mete() as site:
        yield site


@pytest.fixture(scope="session")
def shared_slurm():
    if not sites.can_start_slurm():
        pytest.skip("Slurm needs root and `cargo xtask setup --long`")
    with sites.start_slurm() as site:
        yield site


@pytest.fixture
def mete(shared_mete):
    yield shared_mete.in_new_directory()
    print(shared_mete.cluster.logs(10))  # pytest shows this if the test failed
    shared_mete.cancel_all()


@pytest.fixture
def slurm(shared_slurm):
    yield shared_slurm.in_new_directory()
    shared_slurm.cancel_all()


@pytest.fixture(params=["mete", pytest.param("slurm", marks=pytest.mark.long)], ids="on_{}".format)
def site(request):
    """Runs a test under mete, and in the long suite under Slurm too."""
    return request.getfixturevalue(request.param)
