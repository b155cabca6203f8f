"""Reads the code blocks of the manual, so that tests run what a reader would copy."""

import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
FENCE = re.compile(r'^ *```(\w*)(?: title="(.+?)")?\n((?s:.*?))^ *```$', re.MULTILINE)


@dataclass(frozen=True)
class Block:
    language: str
    # The file that the block belongs in, from a fence such as ```python title="hello.py".
    title: str
    text: str


def current(page):
    return (ROOT / page).read_text()


def released(page):
    """The text that `page` had in the last release."""
    commit = current("tests/releases.txt").split()[-1]
    return subprocess.check_output(["git", "show", f"{commit}:{page}"], cwd=ROOT, text=True)


def blocks(page, language=None, edition=current):
    """The blocks of `page`, a path from the top of the repository, in order."""
    found = [Block(*match) for match in FENCE.findall(edition(page))]
    found = [block for block in found if language in (None, block.language)]
    assert found, f"{page} has no {language or 'code'} blocks"
    return found


def commands(block):
    """Each `$ command` of a console block, with the lines shown below it."""
    pattern = r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)"
    found = re.findall(pattern, block.text, re.MULTILINE)
    return [(command, shown.splitlines()) for command, shown in found]


def assert_shown(shown, printed):
    """Checks that the lines were printed in this order. Spacing is free, and … is any text."""
    lines = (" ".join(line.split()) for line in printed.splitlines())
    for wanted in filter(str.strip, shown):
        pattern = ".*".join(map(re.escape, " ".join(wanted.split()).split("…")))
        assert any(re.fullmatch(pattern, line) for line in lines), f"no {wanted!r} in:\n{printed}"
