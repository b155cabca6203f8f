"""A `concurrent.futures.Executor` whose workers are batch jobs."""

from __future__ import annotations

import collections
import concurrent.futures
import functools
import itertools
import os
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Unpack

from mete._errors import error
from mete._units import Duration, milliseconds, optional_seconds, whole
from mete.batch._client import Batch
from mete.batch._pool import Pool
from mete.batch._spec import WorkerOptions, check_names
from mete.batch._worker import Worker, worker_spec
from mete.batch._worker_main import dumps

DEFAULT_WORKERS = 8


class Pickled(bytes):
    """A function that `map` has pickled once for all its calls."""


class Executor(concurrent.futures.Executor):
    """Runs calls on the cluster, as `ProcessPoolExecutor` does on one machine.

    Args:
        max_workers: The maximum number of worker jobs; 8 by default. They start on demand.
        batch: The cluster; by default `Batch()`.
        initializer: Called with `initargs` in each new worker.
        python: The interpreter on the nodes, which needs cloudpickle and this minor version. The
            default is this interpreter's path, or `python3` in an image.
        retries: How often a call runs again after its worker crashed or was killed.
        requeue: Whether a call runs again after a preemption, the loss of its node, or a time
            limit that its worker had partly used up.
        idle_timeout: A worker exits after this time without a call.
        start_timeout: How long to wait for a worker: for resources, or for a failure to pass.
        options: The resources and environment of each worker, as in `Batch.submit`.
    """

    def __init__(
        self,
        max_workers: int | None = None,
        *,
        batch: Batch | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        python: str | os.PathLike[str] | None = None,
        retries: int = 0,
        requeue: bool = True,
        idle_timeout: Duration = 60,
        start_timeout: Duration | None = None,
        **options: Unpack[WorkerOptions],
    ) -> None:
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        check_names(options, WorkerOptions.__annotations__)
        arguments = tuple(initargs)

        # Local functions are pickled by value, so the nodes do not need this package.
        def initialize() -> None:
            if initializer is not None:
                initializer(*arguments)

        client = batch or Batch()
        spec = worker_spec(python, client._with_environment(options), client._connection.secure)
        start_timeout = optional_seconds(start_timeout, "start_timeout")
        # Dask and others read this attribute of the standard executors.
        self._max_workers = whole(max_workers or DEFAULT_WORKERS, "max_workers")
        self._pool = Pool(
            functools.partial(Worker, client, spec, dumps(initialize), start_timeout),
            (lambda: None) if batch else client.close,
            size=self._max_workers,
            idle_timeout=milliseconds(idle_timeout, "idle_timeout") / 1000,
            start_timeout=start_timeout,
            retries=whole(retries, "retries"),
            requeue=requeue,
        )
        weakref.finalize(self, self._pool.abandon)
        client._check_quota(spec)

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> concurrent.futures.Future[T]:
        """Queues a call. The function and its arguments are pickled at once."""
        self._pool.check_open()
        try:
            if isinstance(fn, Pickled):
                pickles = [fn, dumps(args[0])]
            else:
                pickles = [dumps(functools.partial(fn, *args, **kwargs))]
        except Exception as failure:  # noqa: BLE001
            future: concurrent.futures.Future[T] = concurrent.futures.Future()
            future.set_exception(failure)
            return future
        return self._pool.put(pickles)

    def map[T](
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        **options: Any,
    ) -> Iterator[T]:
        """As the built-in `map`. Each call to a worker carries `chunksize` items."""
        if chunksize < 1:
            raise ValueError("chunksize must be at least 1")
        items = zip(*iterables, strict=False)
        chunks = iter(lambda: list(itertools.islice(items, chunksize)), [])
        run_chunk: Any = Pickled(dumps(lambda chunk: [fn(*item) for item in chunk]))
        return flatten(super().map(run_chunk, chunks, timeout=timeout, **options))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._pool.close(cancel=cancel_futures)
        if wait:
            self._pool.join()

    def kill_workers(self) -> None:
        """Shuts down at once: cancels the queued calls and the jobs, and fails the running calls."""
        self._pool.close(cancel=True)
        self._pool.abort(error("CLOSED", "its workers were killed"))
        self._pool.join()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # Ctrl-C does not reach the workers as it reaches local processes.
        try:
            if kind is not KeyboardInterrupt:
                return self.shutdown()
        except BaseException:
            self.kill_workers()
            raise
        self.kill_workers()


def flatten[T](chunks: Iterable[list[T]]) -> Iterator[T]:
    for pending in map(collections.deque, chunks):
        while pending:
            yield pending.popleft()
