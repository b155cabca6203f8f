"""Every `sh` block of the guide is on a page that a test follows, or is listed in `guide.py`."""

import re
from pathlib import Path

from guide import BLOCKS_NOT_RUN, COMMANDS_NOT_RUN, RUN_ELSEWHERE, Page, sh_blocks, split
from pages import ROOT

DOCS = ROOT / "docs"


def test_every_block_is_run_or_listed():
    tests = "".join(it.read_text() for it in Path(__file__).parent.glob("*.py"))
    # A test that opens a page fails unless it takes all the blocks.
    followed = set(re.findall(r'Page\((?:\w+, )?"(.+?)"\) as ', tests))
    paths = [path for part in ("", "operate", "develop") for path in (DOCS / part).glob("*.md")]
    pages = {str(it.relative_to(DOCS).with_suffix("")) for it in paths if re.search(r"```sh\s", it.read_text())}
    assert followed <= pages
    left = {name: unread for name in pages - followed if (unread := Page(name).unread)}
    assert not left, "run these blocks, or list them in guide.py with what they need"


def test_each_entry_names_one_block_or_command():
    for page, start in RUN_ELSEWHERE | BLOCKS_NOT_RUN:
        assert sum(it.startswith(start) for it in sh_blocks(page)) == 1, (page, start)
    for page, start in COMMANDS_NOT_RUN:
        assert sum(it.startswith(start) for block in sh_blocks(page) for it in split(block)) == 1, (page, start)
    for (page, _), test in RUN_ELSEWHERE.items():
        assert page in (ROOT / test).read_text()
