"""The views of the cluster: their numbers, how they follow it, and how they look."""

import os
import re
import socket
from contextlib import contextmanager
from subprocess import PIPE, STDOUT, Popen
from urllib.parse import urlsplit

import pytest
from mete.testing import Cluster, wait_until
from playwright.sync_api import expect
from web_page import SCREENSHOTS, audit, cell, next_link, serve, submit

pytestmark = pytest.mark.long


def expect_share(page, cluster, role, **cpus):
    """The page and the command line both reach these numbers."""
    wanted = {key: cpus.get(key, 0) * 1000 for key in ["guarantee", "used", "borrowed", "lent", "waiting"]}
    for key, milli in wanted.items():
        expect(cell(page, f"role-{role}", key.title())).to_have_text(str(milli // 1000))
    (row,) = (it for it in cluster.json("quota", "tree") if it["path"] == role)
    (numbers,) = (it for it in row["numbers"] if it["kind"] == "cpu")
    assert {key: numbers[key] for key in wanted} == wanted


def test_quota_follows_a_loan_and_its_return(show):
    with Cluster(agents=0, fake=2, batch=True, roles=["owner", "borrower"]) as cluster:
        for role in ["owner", "borrower"]:
            cluster.run("quota", "set", role, "--guarantee=cpu=16", "--grace=40s", "--min-runtime=0s")
        page = show(cluster, "quota")
        expect_share(page, cluster, "owner", guarantee=16)
        submit(cluster, "fill", "--role=borrower", "--array=1-8", "--cpus=4")
        expect_share(page, cluster, "borrower", guarantee=16, used=32, borrowed=16)
        expect_share(page, cluster, "owner", guarantee=16, lent=16)
        expect(page.locator("#role-borrower .borrowed")).to_have_attribute("style", "width:50.00%")
        loan = ["owner", "16 cpu", "borrower", "when the owner asks, after a grace of 40s"]
        expect(page.locator("#loan-owner td")).to_have_text(loan)

        submit(cluster, "return", "--role=owner", "--array=1-2", "--cpus=4")
        (ticket,) = wait_until(lambda: cluster.json("ticket", "list"))
        countdown = page.locator(f"#{ticket['id']} time")
        expect(countdown).to_have_attribute("datetime", ticket["deadline"])
        expect(cell(page, ticket["id"], "Preempts")).to_contain_text("2 tasks of borrower")
        expect(page.locator("#loan-owner")).to_contain_text(f"ticket {ticket['id']} preempts in")
        expect(page.locator("#roles h2")).to_have_text("CPU: 32 of 32 used")
        expect(countdown).to_have_text(re.compile(r"^in \d\ds$"))
        expect(countdown).to_have_text(re.compile(r"^in \ds$"))
        expect_share(page, cluster, "owner", guarantee=16, used=8, lent=8)
        expect_share(page, cluster, "borrower", guarantee=16, used=24, borrowed=8, waiting=8)
        expect(page.locator("#role-borrower .borrowed")).to_have_attribute("style", "width:25.00%")
        expect(page.locator("#tickets")).to_contain_text("Nothing is being preempted")
        page.goto("./")
        expect(page.locator(".tile", has_text="Tasks")).to_contain_text("2 suspended")
        expect(page.locator("#reason-SUSPENDED")).to_contain_text("2")
        victim = next(it for it in cluster.json("task", "list", "--state=suspended"))
        for view in [f"node?name={victim['node']}", "framework?name=batch", "jobs?state=suspended"]:
            page.goto(view)
            expect(page.locator("#view")).to_contain_text("suspended")
        expect(page.locator("#view")).to_contain_text("Suspended 1")


def test_heat_map_shows_where_a_task_fits(show):
    with Cluster(agents=0, fake=240, batch=True) as cluster:
        job = submit(cluster, "train", "--gpus=3", "--cores=4")
        cluster.run("batch", "wait", job, "--for=running")
        node = cluster.json("batch", "show", job)[0]["elements_list"][0]["node"]
        cluster.run("node", "deactivate", "f00001")
        page = show(cluster, "nodes")
        expect(page.locator(f"#node-{node}")).to_have_text("25")
        expect(page.locator("#node-f00001")).to_have_text("!")
        audit(page, "nodes-many")
        page.get_by_role("link", name="GPU", exact=True).click()
        expect(page.locator(f"#node-{node} span")).to_have_text("75% · 1 free")
        for room, result in [("gpu=2", "on 59 nodes"), ("cpu=12, mem=4G", "on 60 nodes"), ("many", "Room for: ")]:
            page.get_by_label("Room for").fill(room)
            page.keyboard.press("Enter")
            expect(page.locator("#view")).to_contain_text(result)
        page.goto(f"node?name={node}")
        expect(page.locator(".cpu .granted")).to_have_count(4)
        expect(page.locator(".device", has_text=job)).to_have_count(3)


def test_page_recovers_from_the_loss_of_the_leader_and_of_the_quorum(show):
    with Cluster(masters=3, batch=True) as cluster:
        job = submit(cluster, "early", "--cpus=0.75")
        page = show(cluster, "./")
        chart = page.locator("figure").first
        # Two samples at this height, and the current value.
        expect(chart.locator(".own")).to_have_attribute("points", re.compile(r"(,25\.0 .*){3}"))
        cluster.run("batch", "cancel", job)
        first = cluster.kill_leader()
        expect(page.locator(".tiles")).to_contain_text("2 of 3 up")
        expect(page.locator(".tiles")).to_contain_text(f"{cluster.leader()} leads")
        expect(chart).to_contain_text("0 of 1")
        expect(chart.locator("svg")).to_have_attribute("aria-label", "The peak was 0.75 cpu")

        page.goto("quota")
        expect(page.locator("#role-batch")).to_be_visible()
        cluster.kill_leader()
        expect(page.locator("#connection")).to_contain_text("Not up to date")
        expect(page.locator("#age")).to_have_text(re.compile(r"\ds old"))
        expect(page.locator("#role-batch")).to_be_visible()
        audit(page, "stale")
        cluster.restart(first)
        cluster.leader()
        cluster.run("quota", "set", "later")
        expect(page.locator("#role-later")).to_be_visible()
        expect(page.locator("#connection")).to_be_hidden()


def test_empty_loading_disconnected_and_refused_states_explain_themselves(visit):
    with Cluster(agents=0, batch=True) as cluster:
        process, link = serve(cluster)
        page = visit(link)
        for view, text in [("jobs", "no jobs yet"), ("nodes", "No node has joined"), ("./", "Nothing waits")]:
            page.goto(view)
            expect(page.locator("#view")).to_contain_text(text)
        audit(page, "empty")
        second = visit(link)
        expect(second.locator("main")).to_contain_text("no valid secret")
        audit(second, "used-link")
        process.terminate()
        assert process.wait() == 0
        expect(page.locator("#connection")).to_contain_text("mete ui does not answer")

        with socket.create_server(("127.0.0.1", 0)) as silent:
            master = f"--master=127.0.0.1:{silent.getsockname()[1]}"
            _, link = serve(cluster, master, "--timeout=10m", f"--port={urlsplit(link).port}")
            expect(page.locator("#connection")).to_contain_text("Open the new link")
            page = visit(link, "quota")
            expect(page.locator("#view")).to_contain_text("Loading")
        expect(page.locator("#view")).to_contain_text("Disconnected: ")
        audit(page, "disconnected")


@contextmanager
def link_of(directory, *command):
    env = os.environ | {"METE_CONFIG": str(directory / "config.toml"), "METE_SOCKET_DIR": str(directory), "USER": "demo"}
    with Popen([os.environ["METE_BINARY"], *command], env=env, stdout=PIPE, stderr=STDOUT, text=True) as process:
        try:
            yield next_link(process)
        finally:
            process.terminate()
            output, _ = process.communicate()
    assert process.returncode == 0, output


@pytest.mark.parametrize("flags", [[], ["--secure"]], ids=["open", "secure"])
def test_dev_prints_a_working_link(visit, tmp_path, flags):
    with link_of(tmp_path, "dev", "--temporary", "--listen=127.0.0.1:0", *flags) as link:
        page = visit(link, "jobs")
        expect(page.locator("#view")).to_contain_text("no jobs yet")
        expect(page.locator("header p")).to_contain_text(" at 127.0.0.1")


def test_demo_has_policy_calendar_and_gpu_load(visit, tmp_path):
    with link_of(tmp_path, "demo", "--ui") as link:
        page = visit(link, "jobs")
        expect(cell(page, "job-train-3", "Partition")).to_have_text(re.compile(r"gpu\s*QOS\slong"))
        page.goto("jobs?search=interactive")
        expect(page.locator("tbody")).to_contain_text("finetune-1")
        expect(page.locator("tbody")).not_to_contain_text("train-3")
        page.goto("nodes")
        expect(page.locator("#partitions td b")).to_have_text(["cpu", "gpu", "interactive"])
        expect(page.locator("#qos")).to_contain_text("priority = 100")
        page.goto("gpus")
        expect(page.locator("tr", has_text="% busy").locator(".badge.active").first).to_have_text("busy")
        page.goto("timeline")
        expect(page.locator("#calendar")).to_contain_text("paper-deadline")
        expect(page.locator("#running")).to_contain_text(re.compile(r"ends within 7h.*ends within 15h"))
        expect(page.locator("#running .endless")).to_have_count(0)
        expect(page.locator("#expected .track i").first).to_be_attached()


def test_every_view_of_the_demo_is_accessible(visit, tmp_path):
    with link_of(tmp_path, "demo", "--ui") as link:
        page = visit(link, "quota")
        expect(page.locator("#loan-chemistry time")).to_have_text(re.compile(r"in 1[0-6]s"))
        page.screenshot(path=SCREENSHOTS / "readme.png", full_page=True, caret="initial")
        for name, view, loaded in [
            ("quota", "quota", "#role-physics"),
            ("job-waiting", "job?name=lattice-6", "#attempts"),
            ("node", "node?name=f00004", "text=NUMA 1"),
            ("job", "job?name=finetune-1", "pre:has-text('epoch 1')"),
            ("node-real", "node?name=n1", ".cpu .used"),
            ("nodes", "nodes", "#partitions"),
            ("gpus", "gpus", "text=% busy"),
            ("jobs", "jobs", "table"),
            ("timeline", "timeline", "#calendar .track i"),
            ("why", "why?kind=role&name=physics", "#why"),
            ("system", "system", "#events table"),
            ("overview", "./", "figure"),
        ]:
            page.goto(view)
            expect(page.locator(loaded).first).to_be_attached()
            audit(page, name)
