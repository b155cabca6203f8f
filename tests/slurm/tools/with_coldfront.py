"""Adds and removes allocations and users in ColdFront, and carries each change over as its manual says."""

import os
import shutil
import subprocess

import django
from django.apps import apps
from django.conf import settings
from django.core.management import call_command

os.environ |= {
    "DJANGO_SETTINGS_MODULE": "coldfront.config.settings",
    "DB_URL": "sqlite://:memory:",
    "DEBUG": "True",
    "SECRET_KEY": "test",
    "PLUGIN_SLURM": "True",
    "SLURM_SACCTMGR_PATH": shutil.which("sacctmgr"),
}
django.setup()
# Creating the tables directly is much faster than replaying their history.
settings.MIGRATION_MODULES = {it.label: None for it in apps.get_app_configs()}
call_command("migrate", run_syncdb=True, skip_checks=True, verbosity=0)

from coldfront.plugins.slurm import utils  # reads the settings


def row(model, **fields):
    return apps.get_model(model).objects.get_or_create(**fields)[0]


def sacctmgr(line):
    return subprocess.check_output(["sacctmgr", *line.split()], text=True)


def allocate(users, **attributes):
    active = row("allocation.AllocationStatusChoice", name="Active")
    allocation = row("allocation.Allocation", project=project, status=active, justification=str(attributes))
    allocation.resources.add(cluster)
    for name, value in attributes.items():
        text = row("allocation.AttributeType", name="Text")
        kind = row("allocation.AllocationAttributeType", name=f"slurm_{name}", attribute_type=text)
        row("allocation.AllocationAttribute", allocation=allocation, allocation_attribute_type=kind, value=value)
    for user in users:
        status = row("allocation.AllocationUserStatusChoice", name="Active")
        row("allocation.AllocationUser", allocation=allocation, user=row("auth.User", username=user), status=status)
    return allocation


def expect(*lines):
    found = sacctmgr("-nP show assoc account=bio,geo format=Account,User,QOS,GrpSubmit,GrpTRESMins").split()
    assert sorted(found) == sorted(lines), found


def synchronize():
    call_command("slurm_dump", output=".")
    sacctmgr("-i load file=mete.cfg")
    call_command("slurm_check", cluster="mete", sync=True)


cluster = row("resource.Resource", name="mete", resource_type=row("resource.ResourceType", name="Cluster"))
for name, value in {"slurm_cluster": "mete", "slurm_specs": "Fairshare=1:QOS=normal"}.items():
    kind = row("resource.ResourceAttributeType", name=name, attribute_type=row("resource.AttributeType", name="Text"))
    row("resource.ResourceAttribute", resource=cluster, resource_attribute_type=kind, value=value)
project = row(
    "project.Project",
    pi=row("auth.User", username="u1"),
    status=row("project.ProjectStatusChoice", name="Active"),
    field_of_science=row("field_of_science.FieldOfScience", description="Other"),
)

sacctmgr("-i add qos fast")
bio = allocate(["u1", "u2"], account_name="bio", specs="GrpTRESMins=billing=600", user_specs="QOS+=fast")
synchronize()
geo = allocate(["u1"], account_name="geo", specs="Fairshare=100", user_specs="Fairshare=parent")
synchronize()
BIO, GEO = "bio||normal||billing=600", ("geo||normal||", "geo|u1|normal||")
expect(BIO, "bio|u1|fast,normal||", "bio|u2|fast,normal||", *GEO)

bio.allocationuser_set.filter(user__username="u1").delete()
bio.allocationattribute_set.filter(value="QOS+=fast").delete()
synchronize()
expect(BIO, "bio|u2|normal||", *GEO)

bio.delete()
synchronize()
expect(*GEO)

utils.slurm_add_account("mete", "bio", ["Fairshare=5"])
utils.slurm_add_assoc("u3", "mete", "bio", ["QOS+=fast"])
utils.slurm_block_account("mete", "bio")
expect("bio||normal|0|", "bio|u3|fast,normal||", *GEO)
assert utils.slurm_check_assoc("u3", "mete", "bio") and not utils.slurm_check_assoc("u2", "mete", "bio")
for _ in range(2):
    utils.slurm_remove_assoc("u3", "mete", "bio")
    utils.slurm_remove_account("mete", "bio")
expect(*GEO)
