"""What users of Slurm expect from mete's own commands, in a secure cluster."""

import pytest
from mete.testing import Cluster
from sites import Site


@pytest.fixture(scope="module")
def user():
    with Cluster(agents=0, batch=True, secure=True) as cluster:
        settings = cluster.directory / "agent.toml"
        settings.write_text('[tasks]\nlog_file = "64KiB"\nlog_files = 2\n')
        cluster.add_agent(f"--config={settings}")
        yield Site("mete", cluster.env, cluster.directory, cluster).in_new_directory()


def test_sizes_and_times_in_slurms_spelling(user):
    user.write("job.toml", '[run]\ncommand = ["true"]\n[task]\nmemory = "64M"\n[limits]\ntime = "1-12:00:00"\n')
    for arguments in ("job.toml", "--memory 64M --time 36:00:00 -- true"):
        job = user.out(f"mete submit --hold {arguments}")
        shown = user.out(f"mete batch show {job}")
        assert "64 MiB" in shown and "1d12h" in shown
    user.run(f"mete batch set {job} --time 01:30:00")
    assert "1h30m" in user.out(f"mete batch show {job}")


def test_ps_ends_with_limit_and_nodes(user):
    job = user.out("mete submit --wait --time 90m -- true").split()[0]
    for form in ("table", "wide"):
        assert user.out(f"mete ps -o {form} | grep '^{job} '").split()[-2:] == ["1h30m", "n1"]


def test_the_whole_environment_is_exported_on_request(user):
    env = {"A": "outer", "B": "outer", "METE_EXPORT_ALL": "false"}
    user.write("job.toml", '[run]\nexport_all = true\nenv = { B = "set" }\n')
    for flags, expected in {"": "-", "--export-all --env B=set": "outer-set", "-f job.toml": "outer-set"}.items():
        assert user.out(f"mete run {flags} -- sh -c 'echo $A-$B'", env=env) == expected


def test_a_job_files_directory_may_be_relative(user):
    user.write("data/job.toml", '[run]\ncommand = ["pwd"]\nchdir = "data"\n')
    assert user.out("mete run -f data/job.toml") == str(user.directory / "data")


def test_logs_fails_beyond_the_nodes_limit(user):
    for lines, is_lost in {2000: False, 9000: True}.items():
        job = user.out(f"mete submit --wait -- seq {lines}").split()[0]
        logs = user.run(f"mete logs {job}", check=False)
        assert ("LOG_INCOMPLETE" in logs.stderr) == bool(logs.returncode) == is_lost != logs.stdout.startswith("1\n")
    assert user.out("mete run -- seq 90000").split() == [str(it + 1) for it in range(90000)]


def test_submit_warns_of_a_job_that_can_never_run(user):
    assert "warning" not in user.run("mete submit -- true").stderr
    assert "cannot run on the current nodes" in user.run("mete submit --memory 9TiB -- true").stderr
    user.run("mete quota set batch --limit cpu=100")
    assert "until the limit is raised" in user.run("mete submit --cpus 101 -- true").stderr


def log_in(user, name):
    home = user.directory / name
    user.run(f"mete access grant user --user {name} --role batch")
    user.run(f"mete join $(mete token create -q user --name {name}) --state-dir {home}")
    return {"METE_CREDENTIALS": str(home)}


def test_cancel_selects_one_users_jobs(user):
    ada = log_in(user, "ada")
    jobs = [user.out("mete submit --hold -- true", env=env) for env in (ada, ada, None)]
    assert user.run("mete batch cancel --user ''", check=False).returncode == 2
    user.run("mete batch cancel --user ada")
    states = {it["job"]: it["state"] for it in user.cluster.json("ps", "--all")}
    assert [states[job] for job in jobs] == ["CANCELLED", "CANCELLED", "PENDING"]
    assert "no pending or running jobs" in user.run("mete batch cancel --user ada").stderr


def test_a_system_account_cannot_submit(user):
    refused = user.run("mete submit -- true", env=log_in(user, "daemon"), check=False)
    assert refused.returncode != 0 and "system account" in refused.stderr
