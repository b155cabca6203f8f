"""Hands out the `sh` blocks of the guide's pages, and lists those that `test_guide_*.py` do not run.

An entry names a block, or one command, by its page and its first words.
"""

import re
import textwrap

from pages import blocks

RUN_ELSEWHERE = {
    ("develop/tutorial", "python3 -m venv"): "framework-sdk/python/tests/test_tutorials.py",
    ("develop/tutorial", "cargo new"): "framework-sdk/python/tests/test_tutorials.py",
    ("jobs", "#!/bin/sh\n#BATCH"): "tests/e2e/manual.rs",
    ("slurm", "#!/bin/bash\n#SBATCH"): "tests/e2e/manual.rs",
    ("trial", "sacct"): "tests/slurm/test_trial.py",
}

BLOCKS_NOT_RUN = {
    ("jobs", "#!/bin/bash\nmodule load"): "needs a site's CUDA module and a user's conda environment",
    ("operate/install", "cargo xtask package"): "needs an optimized build; the step `packages` uses the quick one",
    ("performance", "mete bench compare"): "needs two optimized builds and an idle machine",
    ("performance", "mete replay itp.swf"): "needs a trace that is not in the repository",
    ("pods", "IMAGE=$(cargo xtask image"): "needs an optimized build and a registry",
    ("quick-start", "cargo demo"): "needs a build of its own, which the step `demo-build` makes and runs",
    ("virtual-nodes", "sudo apt-get"): "needs a mirror and a build; tests/e2e/kubernetes runs the demo",
}

COMMANDS_NOT_RUN = {
    ("operate/containers", "apt-get install"): "needs a mirror; `cargo xtask setup` installs the same packages",
    ("operate/moving-from-slurm", "sacctmgr dump"): "needs Slurm; tests/slurm/test_trial.py runs the same command",
    ("operate/moving-from-slurm", "scontrol show"): "needs Slurm; tests/slurm/test_policy_differential.py runs it",
    ("operate/moving-from-slurm", "sacctmgr -P"): "needs Slurm; tests/slurm/test_trial.py runs the same command",
    ("pod-gpus", "kubectl -n gpu-operator"): "needs NVIDIA's GPU operator",
    ("pod-gpus", "mete kube check # says"): "passes only once the operator has restarted its device plugin",
    ("quick-start", "cargo install"): "needs an optimized build",
    ("ssh", "code --remote"): "needs VS Code and a display",
}


def sh_blocks(page):
    return [textwrap.dedent(it.text).strip() for it in blocks(f"docs/{page}.md", "sh")]


def split(block):
    """The commands of a block, each with one space before its comment."""
    return re.split(r"(?<!&&)(?<!\\)\n+", re.sub(" +# ", " # ", block))


def unlisted(page, texts, table):
    starts = tuple(start for name, start in table if name == page)
    return [it for it in texts if not it.startswith(starts)]


def fill(script, values):
    """Replaces the placeholders that are keys of `values`, where they are whole words."""
    if not values:
        return script
    names = "|".join(map(re.escape, sorted(values, key=len, reverse=True)))
    return re.sub(rf"(?<![\w-])(?:{names})(?![\w-])", lambda it: str(values[it[0]]), script)


class Page:
    """A page's unlisted blocks, each of which the test must take."""

    def __init__(self, name):
        self.name = name
        self.unread = unlisted(name, sh_blocks(name), RUN_ELSEWHERE | BLOCKS_NOT_RUN)

    def __enter__(self):
        return self

    def __exit__(self, error, *_):
        assert error or not self.unread, "no test runs these blocks"

    def lines(self, values=None):
        """The unlisted commands of the next block."""
        return [fill(it, values) for it in unlisted(self.name, split(self.unread.pop(0)), COMMANDS_NOT_RUN)]

    def script(self, values=None):
        return "\n".join(self.lines(values))
