"""The hosts of `lab.py` work wherever the checkout is."""

import os
import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path

import lab as hosts
import pytest


def test_scratch_directories_hide_all_but_the_modules(monkeypatch):
    if os.geteuid() or not all(map(shutil.which, ("cc", "ip"))):
        pytest.skip("needs root, cc and ip")
    with ExitStack() as stack:
        places = ("/tmp", "/var/tmp", "/run", "/dev/shm")
        closed = [Path(stack.enter_context(tempfile.TemporaryDirectory(" x", dir=it))) for it in places]
        for directory in closed:
            (directory / "modules").mkdir()
            (directory / "modules/needed.py").touch()
            (directory / "other").touch()
        monkeypatch.setenv("PYTHONPATH", ":".join(f"{it}/modules" for it in closed))
        lab = stack.enter_context(hosts.start())
        for directory in closed:
            assert lab.run("lab2", f"cd '{directory}'; echo * */*") == "modules modules/needed.py\n"
        lab.run("lab2", "./python -c 'import mete, tqdm'")
