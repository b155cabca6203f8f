"""A Dask cluster manager whose workers are mete tasks."""

from importlib.util import find_spec

if not find_spec("distributed"):
    raise ImportError("mete.dask needs Dask: install this package with its extra, mete[dask]")

from mete.dask._cluster import MeteCluster
from mete.dask._supervisor import WorkerError

__all__ = ["MeteCluster", "WorkerError"]
