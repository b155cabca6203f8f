"""Headless Chromium, and fixtures that open the web page in it."""

import shutil
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect, sync_playwright
from web_page import LAPTOP, serve

TIMEOUT_MS = 120_000  # allows for a loaded machine
FLAGS = ["--disable-gpu", "--disable-quic", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]


# Per module, because Playwright keeps an event loop running that would disturb other tests.
@pytest.fixture(scope="module")
def browser():
    program = shutil.which("chromium") or pytest.skip("chromium is not on PATH")
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=program, args=FLAGS)


@pytest.fixture
def visit(browser):
    """Opens a link in a new profile. Fails the test on an outside request or a script error."""
    contexts, faults = [], []

    def open_link(link, view=""):
        host = urlsplit(link).netloc
        context = browser.new_context(base_url=link, viewport=LAPTOP, reduced_motion="reduce")
        contexts.append(context)
        context.set_default_timeout(TIMEOUT_MS)
        context.on("request", lambda it: urlsplit(it.url).netloc == host or faults.append(it.url))
        context.on("weberror", lambda it: faults.append(it.error))
        context.on("console", lambda it: "Content Security Policy" in it.text and faults.append(it.text))
        page = context.new_page()
        page.goto(link)
        if view:
            page.goto(view)
        return page

    yield open_link
    for context in contexts:
        context.close()
    assert faults == []


@pytest.fixture
def show(visit):
    """Starts `mete ui` for a cluster, and opens a view."""
    return lambda cluster, view="": visit(serve(cluster)[1], view)
