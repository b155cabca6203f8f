"""The timeline, usage, the views of tasks and frameworks, and the page of a replay."""

import re

import pytest
from mete.testing import Cluster
from playwright.sync_api import expect
from web_page import audit, cell, submit

MARKUP = "<img src=x onerror=alert(1)>"
NAME = f"训练 lr=0.1 {MARKUP}"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(agents=0, batch=True, roles=["ml"]) as it:
        it.add_agent("--device=gpu=0", "--device=gpu=1", cpus=2)
        it.run("quota", "set", "/", "--usage-half-life=7d", "--reclaim=guarantee")
        night = ["--role=ml", "--guarantee=gpu=2", "--repeat=weekly", "--start=now+8h", "--duration=6h"]
        it.run("calendar", "book", "night", *night, f"--comment={MARKUP}")
        it.run("calendar", "maintain", "kernel", "--nodes=all", "--start=now+18h", "--duration=3h")
        first = submit(it, "serve", "--gpus=2", "--ports=1", "--time=3h", script=f"echo '{MARKUP}'; sleep 3000")
        it.run("batch", "wait", first, "--for=running")
        it.run("slurm", "sbatch", "-J", NAME, "-G1", "-t240", "--wrap=true")
        submit(it, "long", "--role=ml", "--time=20h")
        yield it


def test_timeline(cluster, show):
    page = show(cluster, "timeline")
    expect(page.locator("#calendar")).to_contain_text(f"night {MARKUP}")
    expect(page.locator("#calendar .track i")).to_have_count(2)
    expect(page.locator("#running")).to_contain_text("serve-1")
    expect(page.locator("#expected .lane")).to_contain_text([NAME, "long-3"])
    end, start = (page.locator(f"#{it} .track i").first.bounding_box() for it in ("running", "expected"))
    assert end["x"] + end["width"] == pytest.approx(start["x"], abs=3)


def test_job_list(cluster, show):
    page = show(cluster, "jobs?search=lr%3D0.1")
    expect(page.locator("tbody bdi")).to_have_text([NAME])
    page.goto("jobs")
    for order in (["", "1", "2"], ["2", "1", ""]):
        page.locator("thead").get_by_role("link", name="GPUs").click()
        expect(page.locator('[data-label="GPUs"]')).to_have_text(order)
    expect(cell(page, "job-serve-1", "Nodes")).to_have_text("n1")
    expect(page.locator('[data-label="Partition"]')).to_have_text(["", "batch", ""])
    page.get_by_role("link", name="serve-1").click()
    expect(page.locator("#details")).to_contain_text(re.compile(r"ports \d{4,}.*submitted\d{4}-"))


def test_free_and_held_gpus_differ(show):
    with Cluster(agents=0, batch=True) as cluster:
        cluster.add_agent("--device=gpu=0", "--device=gpu=1", cpus=1)
        submit(cluster, "hold", "--gpus=1")
        page = show(cluster, "gpus")
        expect(page.locator("#gpus .badge.active")).to_have_text("held")
        expect(page.locator("#gpus .badge.good")).to_have_text("free")


def test_framework_leads_to_task(cluster, show):
    page = show(cluster, "system")
    page.get_by_role("link", name="batch").click()
    expect(page.locator("#claims")).to_contain_text("MAINTENANCE")
    page.get_by_role("link", name="serve-1#1").click()
    expect(page.locator("pre")).to_have_text(MARKUP)
    expect(page.locator("#details")).to_contain_text(re.compile(f"{re.escape(MARKUP)}.*2 gpu"))


def test_usage(cluster, show):
    page = show(cluster, "usage")
    expect(cell(page, "Role-batch", "GPU").locator("i")).to_have_attribute("style", "width:100.0%")
    expect(cell(page, "share-batch:", "Holds now")).to_contain_text("2 gpu")


@pytest.mark.long
def test_accessibility(cluster, show):
    page = show(cluster)
    for view in ("mine", "timeline", "usage", "jobs?sort=-gpus", "framework?name=batch", "task?name=serve-1"):
        page.goto(view)
        expect(page.locator("#view")).not_to_contain_text("Loading")
        audit(page, f"planning-{view.split('?')[0]}")


def test_replay_page(cluster, browser, tmp_path):
    trace, report = tmp_path / f"{MARKUP}.csv", tmp_path / "report.html"
    trace.write_text(f"submit,runtime,cpus,{MARKUP}\n" + "0,1h,16,\n" * 2)
    cluster.run("replay", trace, "--nodes=1", "--vs-nodes=2", "--html", report)
    page, requests = browser.new_page(), []
    page.on("request", lambda it: requests.append(it.url))
    page.goto(report.as_uri())
    expect(page.locator("h1")).to_contain_text(MARKUP)
    expect(page.get_by_role("row", name="duration").locator("td")).to_have_text(["2h", "1h", "-50%"])
    expect(page.get_by_role("img", name="use of cpu").locator("polyline")).to_have_count(2)
    assert requests == [report.as_uri()]
