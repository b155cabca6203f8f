"""Who gets into the page, what they see there, and that users' text stays text."""

from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import quote, urlsplit

import pytest
from mete.testing import Cluster, wait_until
from playwright.sync_api import expect
from web_page import audit, next_link, serve, state, submit


def test_requests_need_the_secret_and_the_own_host_and_origin():
    with Cluster(agents=0, batch=True) as cluster:
        job = submit(cluster, "kept", "--hold")
        process, link = serve(cluster)
        url = urlsplit(link)

        def ask(path, body=None, **headers):
            with closing(HTTPConnection(url.netloc)) as connection:
                connection.request("POST" if body else "GET", url.path + path, body, headers)
                return connection.getresponse()

        for path in ["", "?secret=", "?secret=0", "jobs", "page.js", f"log?name={job}"]:
            assert ask(path).status == ask(path, Cookie="mete=0").status == 403, path
        assert ask(f"?{url.query}", Host="other.example").status == 403
        cookie, *attributes = ask(f"?{url.query}").getheader("Set-Cookie").split("; ")
        assert {"HttpOnly", f"Path={url.path}"} <= set(attributes)
        assert ask(f"?{url.query}").status == 403, "the secret works once"
        assert ask(f"?{urlsplit(next_link(process)).query}").status == 303
        assert ask("jobs", Cookie=f"other=é; {cookie}", Host="localhost:8000").status == 200

        cancel, own = f"verb=cancel&job={job}", f"http://{url.netloc}"
        for foreign in [
            {"Host": "other.example", "Origin": "http://other.example"},
            {"Host": "127.0.0.1.other.example"},
            {"Origin": "http://other.example"},
            {"Origin": "http://127.0.0.1:1"},
            {"Origin": "null"},
        ]:
            assert ask("jobs", Cookie=cookie, **foreign).status == 403, foreign
            assert ask("action", cancel, Cookie=cookie, **foreign).status == 403, foreign
        assert ask("action", cancel, Cookie=cookie).status == 403
        assert ask("action", cancel, Origin=own).status == 403
        assert ask(f"action?{cancel}", Cookie=cookie).status == 404
        assert state(cluster, job) == "PENDING"
        assert ask("action", cancel, Cookie=cookie, Origin=own).status == 200
        wait_until(lambda: state(cluster, job) == "CANCELLED")


@pytest.mark.long
def test_another_users_command_and_log_never_appear(show):
    with Cluster(batch=True, secure=True) as cluster:
        admin = cluster.variables
        users = {}
        for user in ["u1", "u2"]:
            cluster.run("access", "grant", "user", "--user", user)
            token = cluster.run("token", "create", "-q", "user", "--name", user).stdout.strip()
            cluster.run("join", token, "--state-dir", cluster.directory / user)
            users[user] = admin | {"METE_CREDENTIALS": str(cluster.directory / user)}
        cluster.variables = users["u1"]
        own = submit(cluster, "own", script="echo own words; sleep 3000")
        page = show(cluster, f"job?name={own}")
        expect(page.locator("pre")).to_have_text("own words")
        cluster.variables = users["u2"]
        other = submit(cluster, "other", "--env=KEY=private", script="echo private; sleep 3000")
        wait_until(lambda: "private" in cluster.run("logs", other, check=False).stdout)

        for view, loaded in [
            (f"job?name={other}", "only its owner or an admin may read its output"),
            (f"log?name={other}", "only its owner"),
            (f"log?name={other}&file=output", "only its owner"),
            (f"why?kind=job&name={other}", "NOTHING_WAITS"),
            ("node?name=n1", other),
            ("system", "framework connected"),
            ("jobs?search=priva", "No job matches"),
            ("jobs", "(hidden)"),
        ]:
            wait_until(lambda view=view, loaded=loaded: loaded in page.goto(view).text(), view)
            assert "private" not in page.content(), view
        expect(page.locator("tbody a")).to_have_text([own, other])
        page.get_by_label(f"Select {other}").check()
        page.once("dialog", lambda dialog: dialog.accept())
        page.get_by_role("button", name="Cancel").click()
        expect(page.locator("#notice.bad")).to_contain_text(f"{other} was not changed")
        assert state(cluster, other) == "RUNNING"
        page.get_by_label("Only mine").click()
        expect(page.locator("tbody a")).to_have_text([own])

        cluster.run("batch", "cancel", other)
        filed = submit(cluster, "filed", "--out=result", script="echo private")
        cluster.run("batch", "wait", filed, check=False)
        cluster.variables = admin
        expect(show(cluster, f"job?name={filed}").locator("#output")).to_contain_text("only the files of your own jobs")
        cluster.run("access", "grant", "blocked", "--user", "u1")
        expect(page.locator("#view")).to_contain_text("Refused: ")
        expect(page.locator("table")).to_have_count(0)
        audit(page, "refused")


@pytest.mark.long
def test_markup_is_shown_as_text(show):
    markup = '"><img src=x onerror=alert(1)>'
    with Cluster(agents=0, batch=True) as cluster:
        cluster.add_agent(f"--label=note={markup}")
        logging = cluster.run("submit", "-q", "--", "echo", markup).stdout.strip()
        named = cluster.run("slurm", "sbatch", "--parsable", "-J", markup, "--wrap=true").stdout.strip()
        page = show(cluster)
        for view, place in [
            (f"job?name={named}", "#summary"),
            (f"job?name={logging}", "pre"),
            (f"jobs?search={quote(markup)}", "tbody"),
            ("node?name=n1", "#details"),
            (f"node?name={quote(markup)}", "#view"),
        ]:
            page.goto(view)
            expect(page.locator(place)).to_contain_text(markup)
            assert page.locator("img").count() == 0, view
