import sys

from pages import blocks


def test_examples_run(cluster):
    for block in blocks("docs/develop/scripting.md", "python"):
        assert cluster.spawn(sys.executable, "-c", block.text, cwd=cluster.directory).wait() == 0, block.text
