"""Runs a Dask worker under a nanny. The task carries this source, so nodes need only Dask."""

import asyncio
import base64
import os
import pickle
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import dask
from distributed import Nanny


def add_preload(options: dict[str, Any], code: str) -> None:
    """Also run `code` in the worker's process, after the user's preloads."""
    preload, argv = (
        options.get(it) or dask.config.get(f"distributed.worker.{it}") for it in ("preload", "preload_argv")
    )
    options["preload"] = [*([preload] if isinstance(preload, str) else preload), code]
    if argv and not isinstance(argv[0], str):  # One list for each preload.
        options["preload_argv"] = [*argv, []]


async def main() -> None:
    scratch = dask.config.get("temporary-directory", None) or os.getcwd()
    with suppress(OSError):  # The node may not have the client's directory.
        os.chdir(os.environ.pop("METE_DASK_DIRECTORY"))
    sys.path[:0] = os.environ.pop("METE_DASK_PATH").split(os.pathsep)
    options = {
        "name": os.environ["METE_TASK"],
        "worker_port": int(os.environ["METE_PORT_0"]),
        "port": int(os.environ["METE_PORT_1"]),
        "local_directory": scratch,
        **pickle.loads(base64.b64decode(os.environ.pop("METE_DASK_OPTIONS"))),
    }
    # The masters may have given the task a time limit, which the client learns only from this file.
    with suppress(KeyError, OSError):
        # Dask needs a function of the worker that plain pickle can pass to a new process.
        deadline = Path(os.environ["METE_DEADLINE_FILE"]).read_text().format
        options["startup_information"] = {**options.get("startup_information", {}), "mete_deadline": deadline}
    # Dask logs a preload's text, so this one only refers to the source.
    repair_tls = "import os; exec(os.environ['METE_DASK_TLS'], {})"
    exec(repair_tls, {})  # noqa: S102 - the package's own source
    add_preload(options, repair_tls)
    async with Nanny(sys.argv[1], **options) as nanny:
        await nanny.finished()


if __name__ == "__main__":
    try:
        asyncio.run(main())
    except RuntimeError as error:
        # The client shows only the end of stderr, where "Nanny failed to start" would hide the cause.
        cause: BaseException = error
        while cause.__cause__:
            cause = cause.__cause__
        sys.exit(f"cannot start a worker for {sys.argv[1]}: {type(cause).__name__}: {cause}")
