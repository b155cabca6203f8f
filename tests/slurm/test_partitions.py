"""Partitions, accounts and `--all-roles`."""

import pytest
from mete.testing import Cluster, wait_until


class AllRolesCluster(Cluster):
    def spawn(self, *command, **options):
        if command[1:3] == ("batch", "start"):
            command += (
                "--all-roles",
                "--default-partition=debug",
                "--partition=debug=dev",
                "--account=p1=lab",
            )
        return super().spawn(*command, **options)

    def sbatch(self, *options, check=True):
        return self.run(
            "slurm", "sbatch", "--parsable", "--wrap=true", *options, check=check
        )

    def charged(self, *options):
        return self.json(
            "batch", "show", self.sbatch("--hold", *options).stdout.strip()
        )[0]["role"]


def test_an_unserved_role_names_the_remedy(mete):
    assert (
        "mete batch start --all-roles"
        in mete.run("! mete submit --role dev -- true").stderr
    )


@pytest.mark.parametrize("secure", [False, pytest.param(True, marks=pytest.mark.long)])
def test_names_map_to_roles_created_later(secure):
    with AllRolesCluster(batch=True, secure=secure) as cluster:
        assert "Invalid account" in cluster.sbatch("-Ap1", check=False).stderr
        cluster.run("quota", "set", "lab")
        assert [
            cluster.charged(),
            cluster.charged("-plab"),
            cluster.charged("-pbatch", "-Ap1"),
        ] == ["dev", "lab", "lab"]
        assert sorted(cluster.run("slurm", "sinfo", "-ho%P").stdout.split()) == [
            "batch",
            "debug*",
            "dev",
            "lab",
        ]
        cluster.restart("batch")
        assert cluster.json("framework", "show", "batch")[0]["roles"] == [
            "batch",
            "dev",
            "lab",
        ]
        cluster.run("batch", "release", "2")
        cluster.run("batch", "wait", "2")


@pytest.mark.long
def test_an_idle_role_can_be_removed_and_used_again():
    with AllRolesCluster(batch=True) as cluster:
        cluster.sbatch("--wait")
        wait_until(
            lambda: (
                cluster.run("quota", "rm", "dev", "--yes", check=False).returncode == 0
            ),
            "an unused role",
        )
        cluster.run("quota", "set", "dev")
        cluster.run("batch", "requeue", "1", "--yes")
        cluster.run("batch", "wait", "1")
