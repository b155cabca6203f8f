"""Mail through the site's program, and the batch framework's other settings for Slurm jobs."""

import json
import re
import sys

import pytest
import sites
from mete.testing import wait_until

# Records its call in the job's directory, and hangs for the recipient `slow`.
PROGRAM = f"""#!{sys.executable} -IS
import json, os, signal, sys
with open(os.environ["SLURM_JOB_WORK_DIR"] + "/mail", "a") as file:
    file.write(json.dumps([sys.argv[1:], dict(os.environ)]) + "\\n")
if sys.argv[3].startswith("slow"):
    signal.pause()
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


def test_a_restart_repeats_nothing(site):
    job = site.submit("sleep 600", "--mail-type=BEGIN,END")
    calls(site, 1)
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
