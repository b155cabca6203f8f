"""Finding, reading and changing jobs in the browser."""

import os
import re
import sys

import pytest
from mete.testing import Cluster, wait_until
from playwright.sync_api import expect
from web_page import audit, cell, state, submit


@pytest.fixture
def cluster():
    with Cluster(batch=True) as started:
        yield started


def press(page, button, answer=None):
    if button.startswith("Cancel"):
        page.once("dialog", lambda dialog: dialog.accept(answer))
    page.get_by_role("button", name=button).click()


def test_user_finds_a_waiting_job_follows_its_log_and_cancels_it(cluster, show):
    blocker = submit(cluster, "blocker", "--cpus=1")
    cluster.run("batch", "wait", blocker, "--for=running")
    job = submit(cluster, "train", script="mkfifo next; echo first; cat next; sleep 3000")
    page = show(cluster)
    page.get_by_role("link", name="Jobs", exact=True).click()
    page.get_by_role("link", name="Waiting 1").click()
    expect(page).to_have_url(re.compile("state=waiting"))
    expect(page.locator("tbody tr")).to_have_count(1)
    page.get_by_role("link", name=job).click()

    def shows_the_reason():
        reason = cluster.json("why", "job", job)[0]["reasons"][0]
        return f"{reason['code']} {reason['detail']}" in page.locator("#why").inner_text()

    wait_until(shows_the_reason)
    cluster.run("batch", "cancel", blocker)
    expect(page.locator("pre")).to_have_text("first")
    (cluster.directory / "next").write_text("10%\r100%\n\x1b[31m<b>zweite Größe</b>\x1b[0m\r\n")
    expect(page.locator("pre")).to_have_text("first\n100%\n<b>zweite Größe</b>")
    press(page, "Cancel job")
    expect(page.locator("#summary .badge")).to_have_text("cancelled")
    expect(page.locator("#output")).to_contain_text("End of the log.")
    assert state(cluster, job) == "CANCELLED"


@pytest.mark.long
def test_selection_stays_with_its_jobs_while_rows_arrive(cluster, show):
    jobs = [submit(cluster, name, "--cpus=99") for name in "abc"]
    page = show(cluster, "jobs")
    press(page, "Hold")
    expect(page.locator("#notice.bad")).to_contain_text("select at least one job")
    page.get_by_label("Select all").check()
    press(page, "Hold")
    expect(page.locator("tbody code")).to_have_text(["HELD"] * 3)
    page.get_by_label(f"Select {jobs[1]}").check()
    press(page, "Release")
    expect(page.locator("tbody code")).to_have_text(["HELD", "INFEASIBLE", "HELD"])
    for job in jobs[::2]:
        page.get_by_label(f"Select {job}").check()
    page.get_by_role("searchbox").fill("half typed")
    jobs.append(submit(cluster, "d", "--cpus=99"))
    expect(page.locator(".tabs")).to_contain_text("All 4")
    expect(page.locator("tbody a")).to_have_text(jobs[2::-1])
    expect(page.get_by_role("searchbox")).to_be_focused()
    expect(page.get_by_role("searchbox")).to_have_value("half typed")
    press(page, "Cancel")
    expect(page.locator("tbody .badge")).to_have_text(["pending", "cancelled"] * 2)
    assert [state(cluster, job) for job in jobs] == ["CANCELLED", "PENDING"] * 2


@pytest.mark.long
def test_protected_context_needs_its_name_to_cancel(cluster, show):
    job = submit(cluster, "keep", "--hold")
    cluster.run("context", "set", "prod", "--master", cluster.address, "--protected")
    page = show(cluster, f"job?name={job}")
    press(page, "Cancel job", "yes")
    expect(page.locator("#notice.bad")).to_contain_text("Nothing was done")
    assert state(cluster, job) == "PENDING"
    press(page, "Cancel job", "prod")
    expect(page.locator("#summary .badge")).to_have_text("cancelled")


@pytest.mark.long
def test_failed_job_shows_its_exit_code_and_the_log_of_each_attempt(cluster, show):
    job = submit(cluster, "flaky", "--retries=1", script="echo try $METE_ATTEMPT; exit 7")
    page = show(cluster, "jobs?state=failed")
    expect(cell(page, f"job-{job}", "Exit")).to_have_text("7")
    page.get_by_role("link", name=job).click()
    expect(page.locator("#failure")).to_contain_text("exit status 7 on n1")
    expect(page.locator("pre")).to_have_text("try 2")
    audit(page, "job-failed")
    page.locator("#attempts a").first.click()
    expect(page.locator("pre")).to_have_text("try 1")


@pytest.mark.long
def test_job_and_node_show_usage_beside_the_request(cluster, show):
    if cluster.json("node", "show", "n1")[0]["enforcement"].get("memory") != "ENFORCED":
        pytest.skip("measuring a task needs cgroups")
    script = f"exec '{sys.executable}' -c 'data = b\"x\" * (200 << 20)\nwhile True: pass'"
    job = submit(cluster, "busy", "--memory=512MiB", "--cpu-limit=0.5", script=script)
    page = show(cluster, f"job?name={job}")
    expect(cell(page, "usage-memory", "Requested")).to_have_text("512 MiB")
    expect(cell(page, "usage-memory", "Now")).to_have_text(re.compile(r"^2[012]\d(\.\d+)? MiB"))
    expect(cell(page, "usage-cpu", "Now")).to_have_text(re.compile(r"^0\.\d"))
    page.locator("#attempts").get_by_role("link", name="n1").click()
    expect(cell(page, "load-mem", "Granted")).to_have_text("512 MiB of 1 GiB")
    expect(cell(page, "load-mem", "Used by tasks")).to_have_text(re.compile(r"^2[012]\d(\.\d+)? MiB"))


@pytest.mark.long
def test_job_and_overview_warn_of_a_drain(cluster, show):
    job = submit(cluster, "long", script="sleep 3000")
    cluster.run("batch", "wait", job, "--for=running")
    page = show(cluster, f"job?name={job}")
    expect(page.locator("#details")).to_contain_text("sh -c 'sleep 3000'")
    cluster.run("node", "drain", "n1", "--deadline=30m")
    expect(page.locator(".banner.warn")).to_contain_text("will be preempted")
    page.goto("./")
    expect(page.locator("#unready")).to_contain_text("1 draining")


@pytest.mark.long
def test_sbatch_output_and_error_files_are_followed(cluster, show):
    script = 'echo "<i>$SLURM_JOB_ID</i>"; echo careful >&2; [ $SLURM_ARRAY_TASK_ID = 3 ] || cat next'
    os.mkfifo(cluster.directory / "next")
    flags = ["-J", "fit", "-a", "3,5", "-o", "%x %j.out", "-e", "%A_%3a.%N.err", "--mem=64M", "--wrap", script]
    cluster.run("slurm", "sbatch", *flags)
    page = show(cluster, "jobs?search=1_5")
    expect(page.locator("tbody a")).to_have_text(["fit-1"])
    page.goto("job?name=1_5")
    expect(page.locator("#attempts tbody tr")).to_have_count(2)
    output = page.get_by_label("Output file")
    expect(page.get_by_label("Error file")).to_have_text("careful")
    expect(page.locator("#output")).to_contain_text(str(cluster.directory / "1_005.n1.err"))
    (cluster.directory / "next").write_text("10%\r50%")
    expect(output).to_have_text(re.compile(r"^<i>\d+</i>\n50%$"))
    expect(page.locator("#output p")).to_have_text(["End of the log."] * 2)
    (path,) = [it for it in cluster.directory.glob("fit *.out") if "50%" in it.read_text()]
    assert str(path) in cluster.run("logs", "fit-1/5").stderr
    audit(page, "job-files")
    path.unlink()
    page.reload()
    expect(page.locator("#output")).to_contain_text("cannot read the file: No such file")


@pytest.mark.long
def test_page_stops_asking_for_a_log_that_is_gone(cluster, show):
    job = submit(cluster, "old", script="echo done")
    cluster.run("batch", "wait", job)
    page = show(cluster, f"job?name={job}&attempt=9")
    expect(page.locator("[data-ended] p")).to_contain_text("#9")


def test_page_opens_on_own_jobs_and_limits(cluster, show):
    (cluster.directory / "policy.toml").write_text(
        '[cluster]\ndefault_partition = "short"\ndefault_role = "batch"\ncap_per_user = { cpu = 3 }\n'
        '[partitions.short]\nmax_time = "2h"\n[partitions.staff]\nallow_users = ["other"]\n[qos.long]\nmax_time = "7d"\n'
        '[roles.batch]\nbudget = "5h"\n'
    )
    cluster.run("policy", "apply", "-f", cluster.directory / "policy.toml", "--yes")
    own = submit(cluster, "own", "--cpus=1")
    cluster.spawn(cluster.binary, "submit", "--name=other", "--hold", "true", env={"USER": "other"}).wait()
    assert len(cluster.json("ps", "--all")) == 2
    page = show(cluster)
    expect(page.locator("#jobs tbody a")).to_have_text([own])
    expect(cell(page, "partitions.short", "Longest time")).to_have_text("2h")
    expect(cell(page, "partitions.staff", "Access")).to_contain_text("refused")
    expect(page.locator("#qos")).to_contain_text("long")
    expect(cell(page, "cap-0", "In use")).to_have_text("1 cpu")
    expect(cell(page, "cap-0", "Limit")).to_have_text("3 cpu")
    for column, text in {"Budget of": "role 'batch'", "Hours": "5h", "Left": "3h", "Renews": "never"}.items():
        expect(cell(page, "budget-0", column)).to_have_text(text)
