"""The command line, roles files, the protobuf messages and Python offer the same role settings."""

import inspect
import json
import os
import re
import subprocess

import pytest

import mete
from mete.admin import Admin
from mete.types.v1 import types_pb2

# The settings of feature level 1. No sample is the default value.
FIRST_LEVEL = {
    "guarantee": {"cpu": 0.1},
    "reserve": {"cpu": 0},
    "limit": {"mem": "1GiB"},
    "weight": 2.5,
    "tier": -1,
    "grace": "90s",
    "min_runtime": "5m",
    "reclaim": "never",
    "max_band": "production",
    "strict_owner": True,
    "movable": True,
    "limit_delay": "2m",
    "starve_after": "1h",
    "reserve_depth": 3,
}
LATER = [
    ("guarantee", {"cpu": "5%"}),
    ("reserve", {"cpu": "50%"}),
    ("limit", {"cpu": "12.5%"}),
    ("defaults", {"reclaim": "guarantee", "grace": "30s"}),
    ("pool", "rack=a"),
]
SAMPLES = [*FIRST_LEVEL.items(), *LATER]


@pytest.fixture
def admin(cluster):
    with Admin() as admin:
        yield admin


def output_of(*args):
    result = subprocess.run([os.environ["METE_BINARY"], *args], capture_output=True, text=True, check=False)
    return result.stdout + result.stderr


def setting_of(field):
    return "count" if field.name == "counted" else re.sub(r"_(ms|milli|percent)$", "", field.name)


# `insist` is only in stored records.
NO_SETTINGS = {"sharing", "insist"}
ROLE_SHARING = {"defaults", "inherit", "nodes", "pool_nodes", "pool"}
ROOT_SHARING = {"defaults", "protect_for", "usage_half_life", "usage_weights"}
ROOT_SHARING |= {"topology", "keep_per_gpu", "idle_gpu_warn", "idle_gpu_preempt", "export_all"}
ROLE = ({setting_of(it) for it in types_pb2.RoleQuota.DESCRIPTOR.fields} - NO_SETTINGS) | ROLE_SHARING
ROOT = ({setting_of(it) for it in types_pb2.RootQuota.DESCRIPTOR.fields} - NO_SETTINGS) | ROOT_SHARING


def test_python_matches_protobuf():
    assert set(inspect.signature(Admin.set_quota).parameters) - {"self", "role", "dry_run"} == ROLE | ROOT


def test_flags_match_protobuf():
    options = output_of("quota", "set", "--help").split("Global options:")[0]
    assert {it.replace("-", "_") for it in re.findall(r"(?m)^ {6}--([\w-]+)", options)} == ROLE | ROOT


def test_file_keys_match_protobuf(cluster, tmp_path):
    file = tmp_path / "roles.toml"
    file.write_text("[roles.a]\nzzzzzzzz = 1\n")
    refusal = output_of("quota", "plan", "-f", file)
    keys = re.search(r"guarantee(, \w+)+", refusal)
    assert keys, refusal
    assert set(keys[0].split(", ")) - {"remove"} == ROLE
    file.write_text("[root]\nzzzzzzzz = 1\n")
    keys = re.search(r"overcommit = .*", output_of("quota", "plan", "-f", file))
    assert keys
    assert {key.split(" = ")[0] for key in keys[0].split(", ")} == ROOT


def test_samples_cover_every_setting():
    # The other three depend on other roles, and are in test_sets_and_resets_sharing.
    assert {name for name, _ in SAMPLES} == ROLE - {"inherit", "nodes", "pool_nodes"}


@pytest.mark.parametrize(("name", "value"), SAMPLES)
def test_interfaces_store_equal_values(cluster, admin, tmp_path, name, value):
    roles = ("python", "flag", "file")
    for role in roles:
        admin.set_quota(role, guarantee={"cpu": 0.2})
    before = admin.quota("python")
    try:
        admin.set_quota("python", **{name: value})
        stored = admin.quota("python")
        changed = [it for it in stored.DESCRIPTOR.fields if getattr(stored, it.name) != getattr(before, it.name)]
        assert {setting_of(it) for it in changed} == {"sharing" if name in ROLE_SHARING else name}

        toml = json.dumps(value, separators=(",", "="))
        cluster.run("quota", "set", "flag", f"--{name.replace('_', '-')}=" + re.sub('[{}"]', "", toml))
        file = tmp_path / "roles.toml"
        file.write_text(f"[roles.file]\n{name} = {toml}\n")
        cluster.run("quota", "apply", "-f", os.fspath(file))
        assert admin.quota("flag") == admin.quota("file") == stored

        file.write_text(output_of("quota", "export"))
        admin.remove_role("file")
        cluster.run("quota", "apply", "-f", os.fspath(file))
        assert admin.quota("file") == stored
    finally:
        for role in roles:
            admin.remove_role(role)


def test_sets_and_resets_sharing(admin):
    before = admin.role("/").root
    admin.set_quota("/", defaults={"grace": "1m"}, protect_for="1h", usage_half_life=0, usage_weights={"gpu": 2})
    assert admin.role("/").root.sharing == types_pb2.SharingSettings(
        default_grace_ms=60_000,
        protect_for_ms=3_600_000,
        usage_half_life_ms=0,
        usage_weights=[{"kind": "dev/gpu", "amount": 2000}],
    )
    admin.set_quota("owner", grace="30s", nodes=["later"], pool_nodes=2, pool="site=new")
    assert (admin.quota("owner").grace_ms, admin.role("owner").missing_nodes) == (30_000, 3)
    admin.set_quota("owner", inherit="grace", nodes=[], pool_nodes=0)
    assert (admin.quota("owner").grace_ms, admin.role("owner").missing_nodes) == (60_000, 0)
    admin.remove_role("owner")
    admin.set_quota("/", defaults={"grace": None}, protect_for="none", usage_half_life="none", usage_weights={})
    assert admin.role("/").root == before


def test_sets_export_all(admin):
    admin.set_quota("/", export_all=False)
    assert admin.role("/").root.sharing == types_pb2.SharingSettings(export_all=False)
    assert "export_all = false" in output_of("quota", "export")
    admin.set_quota("/", export_all="none")
    assert not admin.role("/").root.HasField("sharing")


def test_sets_placement(admin):
    before = admin.role("/").root
    admin.set_quota("/", topology=["leaf", "spine"], keep_per_gpu={"cpu": 4}, idle_gpu_warn="1m", idle_gpu_preempt=5)
    assert admin.role("/").root.sharing == types_pb2.SharingSettings(
        topology=["leaf", "spine"],
        keep_per_gpu=[{"kind": "cpu", "amount": 4000}],
        idle_gpu_warn_ms=60_000,
        idle_gpu_preempt_ms=5000,
    )
    admin.set_quota("/", topology=[], keep_per_gpu="none", idle_gpu_warn="none", idle_gpu_preempt="none")
    assert admin.role("/").root == before


def test_sets_and_resets_the_root(admin):
    before = admin.role("/").root
    admin.set_quota("/", overcommit=True, count={"matlab": 20})
    counted = [{"kind": "count/matlab", "amount": 20}]
    assert admin.role("/").root == types_pb2.RootQuota(overcommit=True, counted=counted)
    admin.set_quota("/", overcommit=False, count={"matlab": None})
    assert admin.role("/").root == before


@pytest.mark.parametrize(
    ("role", "name", "value"),
    [
        ("/", "weight", 0),
        ("a", "overcommit", False),
        ("a", "count", {"matlab": 1}),
        ("a", "movable", "false"),
        ("a", "reserve_depth", -1),
    ],
)
def test_invalid_argument_is_named(admin, role, name, value):
    with pytest.raises(mete.InvalidError, match=name):
        admin.set_quota(role, **{name: value})
