"""Helpers for the browser tests."""

import re
from pathlib import Path
from subprocess import PIPE, STDOUT

TARGET = Path(__file__).parents[2] / "target"
SCREENSHOTS = TARGET / "screenshots"
LAPTOP = {"width": 1280, "height": 800}
PHONE = {"width": 375, "height": 700}


def next_link(process):
    output = ""
    for line in process.stdout:
        output += line
        if found := re.search(r"http://\S+secret=\w+", line):
            return found[0]
    raise AssertionError(f"no link in: {output}")


def serve(cluster, *flags):
    process = cluster.spawn(cluster.binary, "ui", *flags, env=cluster.variables, stdout=PIPE, stderr=STDOUT)
    return process, next_link(process)


def submit(cluster, name, *flags, script=None):
    command = ["sh", "-c", script] if script else ["sleep", "3000"]
    return cluster.run("submit", "-q", "--name", name, *flags, "--", *command).stdout.strip()


def state(cluster, job):
    return cluster.json("batch", "show", job)[0]["state"]


def cell(page, row, heading):
    return page.locator(f'[id="{row}"] [data-label="{heading}"]')


def audit(page, name):
    """Runs axe-core and takes a screenshot, in both schemes and at both widths."""
    page.evaluate((TARGET / "tools/web/node_modules/axe-core/axe.min.js").read_text())
    faults = []
    for width, size in [("phone", PHONE), ("laptop", LAPTOP)]:
        page.set_viewport_size(size)
        for scheme in ["dark", "light"]:
            page.emulate_media(color_scheme=scheme)
            page.screenshot(path=SCREENSHOTS / f"{name}-{width}-{scheme}.png", full_page=True, caret="initial")
            # axe-core needs a still page, and a hidden page does not update.
            page.evaluate("void Object.defineProperty(document, 'hidden', {value: true, configurable: true})")
            for rule in page.evaluate("axe.run().then(it => it.violations)"):
                faults += [(width, scheme, rule["id"], it["html"], it["failureSummary"]) for it in rule["nodes"][:2]]
            page.evaluate("delete document.hidden; document.dispatchEvent(new Event('visibilitychange'))")
        if page.evaluate("document.documentElement.scrollWidth") > size["width"]:
            faults.append((width, "the page scrolls sideways"))
    assert not faults, f"{name}: {faults}"
