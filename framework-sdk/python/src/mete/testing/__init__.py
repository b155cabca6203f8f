"""Temporary clusters and fault scripts for testing frameworks.

Both need the `mete` binary: the one that `METE_BINARY` names, or else the one on `PATH`.
"""

from mete.testing._cluster import Cluster, CommandError
from mete.testing._conformance import conformance
from mete.testing._wait import wait_until

__all__ = ["Cluster", "CommandError", "conformance", "wait_until"]
