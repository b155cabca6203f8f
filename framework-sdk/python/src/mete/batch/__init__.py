"""Batch jobs: `Batch` submits and follows commands, and `Executor` runs Python functions."""

import importlib
from typing import TYPE_CHECKING

from mete.batch._client import Batch
from mete.batch._job import Job, JobFailedError

__all__ = ["Batch", "Executor", "Job", "JobFailedError", "WorkerLostError"]

if TYPE_CHECKING:
    from mete.batch._executor import Executor
    from mete.batch._worker import WorkerLostError
else:
    # Imported on first use, because cloudpickle is optional.
    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        try:
            importlib.import_module("cloudpickle")
        except ImportError as error:
            raise ImportError(f"mete.batch.{name} needs cloudpickle: pip install cloudpickle") from error
        return getattr(importlib.import_module("._executor" if name == "Executor" else "._worker", __name__), name)
