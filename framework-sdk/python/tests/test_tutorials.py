"""Follows docs/develop/tutorial.md in both languages: saves its files and runs its commands.

Installing by Git URL takes the checkout's last commit, without uncommitted changes.
"""

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest
from pages import ROOT, assert_shown, blocks, commands, current, released

from mete.testing import wait_until

PAGE = "docs/develop/tutorial.md"


def is_rust(block):
    return block.language == "rust" or "cargo " in block.text


def python_steps(edition):
    return [block for block in blocks(PAGE, edition=edition) if not is_rust(block)]


def rust_steps(edition):
    # A block of plain text is an input for both programs.
    return [block for block in blocks(PAGE, edition=edition) if is_rust(block) or block.language == "text"]


def editions(steps):
    """Runs a test with today's steps, and with the last release's if they differ."""
    distinct = {tuple(steps(it)): it.__name__ for it in (released, current)}
    return pytest.mark.parametrize("steps", list(distinct), ids=list(distinct.values()))


PYTHON, RUST = python_steps(current), rust_steps(current)


def source(steps, name):
    return "\n".join(block.text for block in steps if block.title == name)


class Terminal:
    """Runs commands as a reader would: the directory and the variables carry over."""

    def __init__(self, cluster, directory):
        self.saved = directory / ".variables"
        ours = ("PYTHON", "PYTEST", "VIRTUAL_ENV", "RUSTUP_TOOLCHAIN", "PROPTEST")
        self.env = {name: value for name, value in cluster.env.items() if not name.startswith(ours)}
        self.env |= {"PWD": str(directory), "REPO": ROOT.as_uri()}
        self.env["PATH"] = f"{Path(sys.executable).parent}:{self.env['PATH']}"

    def run(self, script):
        command = ["bash", "-ec", f'{script}\nenv -0 >"$0"', self.saved]
        done = subprocess.run(command, cwd=self.env["PWD"], env=self.env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        self.env = dict(entry.split("=", 1) for entry in self.saved.read_text().split("\0")[:-1])
        return done.stdout

    def follow(self, steps, fault_script=None):
        """Does everything after the first block, which installs the SDK."""
        for block in steps[1:]:
            if block.title:
                with Path(self.env["PWD"], block.title).open("a") as file:
                    file.write(block.text)
                continue
            assert block.language == "console", f"no test runs {block}"
            for command, shown in commands(block):
                if fault_script:
                    command = command.replace("framework test", f"framework test --script {fault_script}")
                assert_shown(shown, self.run(command))


@pytest.fixture
def terminal(cluster, tmp_path):
    return Terminal(cluster, tmp_path)


def assert_survives_a_kill(cluster, directory, *program):
    """Kills the work list while a retry runs, and checks that the next process repeats nothing."""
    log, go, listed = (directory / name for name in ("log", "go", "list"))
    log.touch()
    note = f"echo $METE_TASK#$METE_ATTEMPT $METE_PORT >>{log}"
    listed.write_text(f"{note}\n{note}; test $METE_ATTEMPT = 2 && until test -e {go}; do sleep 0.1; done\n")
    first = cluster.spawn(*program, listed, stdout=subprocess.PIPE)
    wait_until(lambda: "line-2#2" in log.read_text(), "the retry to start")
    first.kill()
    second = cluster.spawn(*program, listed, stdout=subprocess.PIPE)
    wait_until(lambda: cluster.json("framework", "show", "worklist")[0]["incarnation"] > 1, "the takeover")
    go.touch()

    assert_shown(["line-1: ok", "line-2: failed ok"], second.communicate(timeout=120)[0])
    runs = sorted(line.split() for line in log.read_text().splitlines())
    assert [run for run, _ in runs] == ["line-1#1", "line-2#1", "line-2#2"]
    assert_shown([f"line-2 gets …:{runs[-1][1]}"], first.communicate()[0])


@editions(python_steps)
def test_python_tutorial(terminal, cluster, tmp_path, steps):
    terminal.follow(steps, fault_script="process-and-leader-die")
    assert_survives_a_kill(cluster, tmp_path, sys.executable, tmp_path / "worklist.py")


@pytest.mark.long
def test_python_tutorial_from_a_git_url(terminal):
    # Older versions of pip reject a URL without a host.
    terminal.env["REPO"] = ROOT.as_uri().replace("//", "//localhost", 1)
    terminal.run(PYTHON[0].text)
    assert "/.venv/" in terminal.run("python -c 'import mete; print(mete.__file__)'")
    terminal.follow(PYTHON)


@pytest.mark.long
def test_python_tutorial_from_a_wheel(terminal):
    terminal.run(PYTHON[0].text.splitlines()[0])
    terminal.run(f"pip wheel --no-deps '{ROOT}/framework-sdk/python'\npip install pytest ./mete-*.whl")
    assert "/.venv/" in terminal.run("python -c 'import mete; print(mete.__file__)'")
    terminal.follow(PYTHON, fault_script="process-and-leader-die")


@pytest.mark.parametrize("path", ["examples/hello.rs", "testing/tests/integration/worklist.rs"])
def test_rust_tutorial_shows_the_code_that_the_workspace_builds(path):
    lines = (ROOT / "framework-sdk" / path).read_text().splitlines()
    code = "\n".join(line for line in lines if not line.strip().startswith(("//!", "#[expect")))
    assert source(RUST, f"src/bin/{Path(path).name}").strip() == code.strip()


@pytest.mark.long
@pytest.mark.timeout(3600)
@editions(rust_steps)
def test_rust_tutorial_from_a_git_url(terminal, cluster, tmp_path, steps):
    """Builds without the workspace's lock file, profiles, toolchain file and Cargo settings."""
    target = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "mete/tutorial-target")
    target.mkdir(parents=True, exist_ok=True)
    terminal.env |= {"CARGO_TARGET_DIR": str(target), "CARGO_INCREMENTAL": "0", "CARGO_PROFILE_DEV_DEBUG": "none"}
    with (target / "test.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        # Only third-party crates can be reused: each commit builds ours under new names.
        terminal.run('rm -rf "$CARGO_TARGET_DIR"/debug/build/{mete,mete-*,hello*,worklist*}')
        terminal.run(steps[0].text)
        terminal.follow(steps)
        assert_survives_a_kill(cluster, tmp_path, target / "debug/worklist")
