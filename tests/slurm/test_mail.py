"""Mail through the site's program, and the batch framework's other settings for Slurm jobs."""

import json
import re

import psutil
import pytest
import sites
from mete.testing import Cluster, wait_until
from test_status import expect

# Records its call in the job's directory, hangs for the recipient `slow`, and waits for a file for `gated`.
PROGRAM = """#!/usr/bin/env -S python3 -IS
import json, os, signal, sys, time
with open(os.environ["SLURM_JOB_WORK_DIR"] + "/mail", "a") as file:
    file.write(json.dumps([sys.argv[1:], dict(os.environ, pid=os.getpid())]) + "\\n")
if sys.argv[3].startswith("slow"):
    signal.pause()
while sys.argv[3].startswith("gated") and not os.path.exists(os.environ["SLURM_JOB_WORK_DIR"] + "/go"):
    time.sleep(0.01)
"""


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    if not sites.IS_ROOT:
        pytest.skip("simulated nodes need root")
    program = tmp_path_factory.mktemp("mail") / "send"
    program.write_text(PROGRAM)
    program.chmod(0o755)
    settings = ["--mail-domain=example.org", "--mail-timeout=3s"]
    with sites.start_mete(batch_flags=[f"--mail-program={program}", "--kill-wait=1s", *settings]) as site:
        yield site


@pytest.fixture
def site(shared_site):
    site = shared_site.in_new_directory()
    site.write("mail", "")
    yield site
    site.cancel_all()


def calls(site, count):
    """Waits for so many calls, and returns their arguments and variables, sorted by subject."""
    wait_until(lambda: site.read("mail").count("\n") >= count, f"{count} mails")
    return sorted(map(json.loads, site.read("mail").splitlines()), key=lambda it: it[0])


def subjects(site, count):
    return [re.sub(r"00:00:\d\d", "T", it[0][1]) for it in calls(site, count)]


def test_subjects_and_variables(site):
    job = site.submit("exit 3", "--mail-type=ALL", "--mail-user=ada,bob@b.org", "-J", "-x $(id)", "--comment=a\nb")
    assert subjects(site, 2) == [
        f"Slurm Job_id={job} Name=-x $(id) Began, Queued time T",
        f"Slurm Job_id={job} Name=-x $(id) Failed, Run time T, FAILED, ExitCode 3",
    ]
    (flag, _, address), variables = calls(site, 2)[1]
    assert (flag, address) == ("-s", "ada@example.org,bob@b.org")
    expected = {"ID": job, "STATE": "FAILED", "MAIL_TYPE": "Failed", "EXIT_CODE2": "3:0", "COMMENT": "a b"}
    assert {name: variables[f"SLURM_JOB_{name}"] for name in expected} == expected


def test_each_element_of_an_array(site):
    job = int(site.submit("true", "--mail-type=end,array_tasks", "-a4-5", "-Ja"))
    assert subjects(site, 2) == [
        f"Slurm Array Task Job_id={job}_{index} ({job + index - 3}) Name=a Ended, Run time T, COMPLETED, ExitCode 0"
        for index in (4, 5)
    ]


@pytest.mark.parametrize("user", ["-fada", "|true", "/dev/null", "ada\nBcc: bob"])
def test_other_text_is_no_recipient(site, user):
    errors = site.run("sbatch", "-W", "--mail-type=ALL", f"--mail-user={user}", "--wrap=true").stderr
    assert "is not an address" in errors
    site.submit("true", "--mail-type=END", "--mail-user=ada")
    assert [it[0][2] for it in calls(site, 1)] == ["ada@example.org"]


def test_mete_submit_has_mail(site):
    site.write("job.toml", '[run]\ncommand = ["sleep", "600"]\n[limits]\ntime = "2s"\n[mail]\nto = "ada"\n')
    job = site.out("mete submit -f job.toml --mail-on time-limit-50,time-limit,fail")
    assert [it[1]["SLURM_JOB_MAIL_TYPE"] for it in calls(site, 3)] == [
        "Failed",
        "Reached 50% of time limit",
        "Reached time limit",
    ]
    assert "to ada on fail, time-limit, time-limit-50" in site.out("mete", "batch", "show", job, check=False)


def stored_bytes(site):
    return json.loads(site.out("mete framework show batch -o json"))["items"][0]["store_bytes"]


def test_a_restart_repeats_no_mail_that_was_sent(site):
    """A crash does repeat a mail whose record is still stored, so the test waits for its deletion."""
    job = site.submit("sleep 600", "--mail-type=BEGIN,END", "--mail-user=gated")
    calls(site, 1)
    with_record = stored_bytes(site)
    site.write("go", "")
    wait_until(lambda: stored_bytes(site) < with_record, "the deletion of the mail's record")
    site.cluster.restart("batch")
    site.run("scancel", job)
    wait_until(lambda: "Ended" in site.read("mail"), "the last mail")
    assert [it[1]["SLURM_JOB_MAIL_TYPE"] for it in calls(site, 2)] == ["Began", "Ended"]


@pytest.mark.long
def test_a_hung_program_blocks_nothing(site):
    site.run("scancel", site.submit("true", "-H", "-a1-5", "--mail-type=END,ARRAY_TASKS", "--mail-user=slow"))
    calls(site, 4)
    site.submit("true", "-W")
    assert len(calls(site, 5)) == 5


def test_kill_wait_is_a_setting(site):
    job = site.submit("trap '' TERM; touch ready; sleep 600")
    site.wait_for_file("ready")
    site.run("scancel", job)
    wait_until(lambda: site.state(job) == "CANCELLED", "the kill", timeout=8)


def test_exit_code_of_a_failed_start(site):
    site.run("mete submit --name absent --mail-on end --retries 0 --constraint node=n1 --no-requeue -- /missing")
    assert subjects(site, 1)[0].endswith("FAILED, ExitCode 1")


def test_waiting_mail_survives_a_restart(site):
    """Four programs run at a time, and end with the framework even if it is killed."""
    site.submit("true", "--mail-type=end,array_tasks", "--mail-user=slow", "-a1-6")
    senders = [it[1]["pid"] for it in calls(site, 4)]
    expect(site, "squeue -h")
    site.cluster.restart("batch")
    wait_until(lambda: not any(map(psutil.pid_exists, senders)), "the end of the first senders")
    wait_until(lambda: len(set(subjects(site, 4))) == 6, "all mail")


def test_set_gid_program_works_under_the_packaged_unit(tmp_path):
    """As Postfix's `mail`, it writes to a spool that only its group may use."""
    if not sites.IS_ROOT:
        pytest.skip("needs root")
    unit = (sites.HERE.parents[1] / "src/package/systemd/mete-batch.service").read_text()
    # For a service that does not run as root, systemd sets no_new_privs with each of these.
    settings = "NoNewPrivileges|SystemCall.*|Restrict.*|PrivateDevices|ProtectKernel.*|ProtectClock|ProtectHostname"
    flags = ["--no-new-privs"] if re.search(f"(?m)^({settings}|LockPersonality|MemoryDeny.*|DynamicUser)=", unit) else []
    # `nobody` stands in for the unit's account, which an open master would serve.
    with Cluster(settings={"insecure": True}) as cluster:
        site = sites.Site("mete", cluster.env, cluster.directory, cluster)
        binary = cluster._public_binary()
        site.run("chmod 755 . ..; install -g mail -m 2755 /usr/bin/touch drop; install -d -g mail -m 730 spool")
        site.run("install -d -o nobody state")
        program = site.write("send", f"#!/bin/sh\nexec {site.directory}/drop {site.directory}/spool/message\n")
        user = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", *flags]
        batch = [binary, "batch", "start", "--listen=127.0.0.1:0", f"--mail-program={program}"]
        cluster.spawn(*user, *batch, env={"XDG_STATE_HOME": str(site.directory / "state")}, cwd="/")
        wait_until(lambda: not cluster.run("ps", check=False).returncode, "the batch framework")
        cluster.run("submit", "--mail-on", "end", "--", "true")
        site.wait_for_file("spool/message")
        site.run("chmod g-s drop; rm spool/message; mete submit --mail-on end -- true")
        wait_until(lambda: "mail has failed" in cluster.run("status", "--check", check=False).stderr, "a warning")
