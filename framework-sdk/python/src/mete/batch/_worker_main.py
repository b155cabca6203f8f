"""The program of an executor's worker job. It needs only the standard library and cloudpickle.

It listens on a loopback port and prints the number. The client connects through the agent's port
forwarding, sends a secret whose hash is the program's argument, and then sends one call at a time:

    request   HEADER (call number, length), then the pickled callable and arguments
    ack       ACCEPTED or RETIRING, as soon as the header has arrived; the latter has no reply
    reply     HEADER (length of the traceback, of the value), the traceback, the pickled value

A call that is repeated after a reconnection gets its first reply again. Call 1 is the
initializer, and call 0 ends the worker. Any other request of length 0 asks only for the ack.
"""

import contextlib
import functools
import hashlib
import io
import itertools
import math
import os
import pickle
import queue
import signal
import socket
import struct
import sys
import threading
import time
import traceback
import types
import weakref
from typing import Any

PYTHON = f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"
# First, because another Python may lack the imports below.
if __name__ == "__main__" and sys.argv[1] != PYTHON:
    sys.exit(f"the worker runs {PYTHON}, but the client runs {sys.argv[1]}")

import annotationlib
import cloudpickle

HEADER = struct.Struct("!QQ")
SECRET_BYTES = 32
ACCEPTED, RETIRING = b"\0", b"\1"
BANNER = "mete worker listens on port "

CACHED_FUNCTION = type(functools.cache(len))
cache_keys: "weakref.WeakKeyDictionary[Any, bytes]" = weakref.WeakKeyDictionary()


def is_importable(function: Any) -> bool:
    found = None if function.__module__ == "__main__" else sys.modules.get(function.__module__)
    for name in getattr(function, "__qualname__", "").split("."):
        found = getattr(found, name, None)
    return found is function


def names_in(code: types.CodeType) -> set[str]:
    return set(code.co_names).union(*(names_in(it) for it in code.co_consts if isinstance(it, types.CodeType)))


def resolve_lazy_imports(function: types.FunctionType) -> None:
    """Import what a call would, including submodules, which cloudpickle finds only once they are loaded."""
    names, scope = names_in(function.__code__), function.__globals__
    for name in names & scope.keys():
        if type(scope[name]) is types.LazyImportType:
            eval(name, scope)  # Unlike `resolve`, this replaces the global.
        if type(module := scope[name]) is types.ModuleType:
            prefix = f"{module.__name__}."
            for path in [it.removeprefix(prefix) for it in list(sys.lazy_modules) if it.startswith(prefix)]:
                parent: object = module
                for part in itertools.takewhile(names.__contains__, path.split(".")):
                    parent = getattr(parent, part, None)


def with_unresolved_annotations(function: types.FunctionType) -> types.FunctionType:
    """A copy whose annotations can be read although they use undefined names."""
    copy = types.FunctionType(
        function.__code__, function.__globals__, None, function.__defaults__, function.__closure__
    )
    for name in ("__name__", "__qualname__", "__module__", "__doc__", "__kwdefaults__", "__dict__"):
        setattr(copy, name, getattr(function, name))
    copy.__annotations__ = annotationlib.get_annotations(function, format=annotationlib.Format.FORWARDREF)
    return copy


class Dumper(cloudpickle.CloudPickler):  # type: ignore[misc]
    """Also sends what a script may hold and cloudpickle cannot: lazy imports and annotations, and caches."""

    def reducer_override(self, value: Any) -> Any:
        if type(value) is annotationlib.ForwardRef:  # It holds all the globals of its module.
            return annotationlib.ForwardRef, (value.__forward_arg__,)
        if type(value) is CACHED_FUNCTION and not is_importable(value):
            return self._reduce_cached(value)
        if type(value) is not types.FunctionType or is_importable(value):
            return super().reducer_override(value)
        resolve_lazy_imports(value)
        try:
            return super().reducer_override(value)
        except NameError:
            return super().reducer_override(with_unresolved_annotations(value))

    def _reduce_cached(self, value: Any) -> Any:
        """Send an `lru_cache` function by value. It has one cache per process."""

        # This module has another name at the other end, so `restore` travels by value too, and
        # keeps its state in a module that both ends have.
        def restore(key: bytes, function: Any, parameters: Any) -> Any:
            caches = vars(cloudpickle).setdefault("_mete_caches", {})
            if key not in caches:
                # A miss calls the latest copy, which has the current globals.
                caches[key] = functools.lru_cache(**parameters)(lambda *a, **k: caches[key].__wrapped__(*a, **k))
            return functools.update_wrapper(caches[key], function)

        received = (key for key, it in list(vars(cloudpickle).get("_mete_caches", {}).items()) if it is value)
        key = cache_keys.setdefault(value, next(received, os.urandom(16)))
        return restore, (key, value.__wrapped__, value.cache_parameters())


def dumps(value: Any) -> bytes:
    with io.BytesIO() as file:
        Dumper(file).dump(value)
        return file.getvalue()


class Loader(pickle.Unpickler):
    """Collects the fresh globals that cloudpickle gives to functions sent by value."""

    namespaces: list[dict[str, Any]]

    def find_class(self, module: str, name: str) -> Any:
        found, namespaces = super().find_class(module, name), self.namespaces

        def set_state(function: Any, state: Any) -> None:
            found(function, state)
            namespaces.append(function.__globals__)

        return set_state if name == "_function_setstate" else found


initialized: dict[str | None, dict[str, Any]] = {}
"""The globals that the initializer has used, by module. They replace the client's values."""


def invoke(payload: bytes, is_initializer: bool) -> Any:
    pickles, call = io.BytesIO(payload), []
    namespaces: list[dict[str, Any]] = []
    while pickles.tell() < len(payload):
        loader = Loader(pickles)
        loader.namespaces = namespaces
        call.append(loader.load())
    scopes = [(it, initialized.setdefault(it.get("__name__"), {})) for it in namespaces]
    for namespace, kept in scopes:
        namespace.update(kept)
    try:
        return call[0](*call[1:])
    finally:
        changes = [
            (kept, name, value)
            for namespace, kept in scopes
            for name, value in namespace.items()
            if is_initializer or kept.get(name, value) is not value
        ]
        for kept, name, value in changes:
            kept[name] = value


def execute(payload: bytes, is_initializer: bool) -> tuple[bytes, bytes]:
    """Runs a call. The traceback is empty unless the value is an exception."""
    try:
        return b"", dumps(invoke(payload, is_initializer))
    except BaseException as error:  # noqa: BLE001
        trace = traceback.format_exc().encode(errors="backslashreplace")
        try:
            return trace, dumps(error)
        except BaseException as cause:  # noqa: BLE001
            message = f"cannot pickle the {type(error).__name__} that the call raised: {cause!r}"
            return trace, pickle.dumps(pickle.PicklingError(message))


def read_time(path: str) -> float:
    """The time in one of the agent's notice files; infinite if there is none."""
    try:
        with open(path) as file:
            return float(file.read().split()[0])
    except OSError:
        return math.inf


class Lifetime:
    """Knows when the worker will be stopped, and whether that has begun."""

    def __init__(self) -> None:
        self.deadline_file = os.environ.get("METE_DEADLINE_FILE", "")
        self.reclaim_file = os.environ.get("METE_RECLAIM_FILE", "")
        self.time_needed = -math.inf  # The first call is always worth a try.
        self.got_sigterm = False
        # The wakeup descriptor reports a signal whichever handler a call has installed.
        self.signals, self.wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self.watch_signals()
        os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))

    def watch_signals(self) -> bool:
        """Returns whether they have been watched since the last time. An event loop may take over."""
        previous = signal.set_wakeup_fd(self.wakeup, warn_on_full_buffer=False)
        if previous not in (-1, self.wakeup):
            with contextlib.suppress(OSError, ValueError):
                signal.set_wakeup_fd(previous)
        return previous == self.wakeup

    def is_terminated(self) -> bool:
        with contextlib.suppress(OSError):
            self.got_sigterm |= signal.SIGTERM in os.read(self.signals, 1 << 16)
        return self.got_sigterm

    def record_call(self, seconds: float) -> None:
        self.time_needed = max(self.time_needed, 1.25 * seconds + 1)

    def must_retire(self) -> bool:
        is_late = time.time() + self.time_needed > read_time(self.deadline_file)
        return is_late or os.path.exists(self.reclaim_file) or self.is_terminated()

    def exit_if_stopped(self) -> None:
        """Withholds the outcome of a call that SIGTERM may have cut short."""
        if not self.watch_signals() and time.time() >= min(map(read_time, (self.deadline_file, self.reclaim_file))):
            self.got_sigterm = True
            time.sleep(2)  # The times are rounded down, and an exit before the stop would be a failure.
        if self.is_terminated():
            sys.exit(128 + signal.SIGTERM)


def is_agent_down(address: str) -> bool:
    """Whether the host at `HOST:PORT` answers, and nothing listens there."""
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=1).close()
    except (OSError, ValueError) as failure:
        return isinstance(failure, ConnectionRefusedError)
    return False


class Server:
    """Reads requests in background threads, so that calls can run in the main thread."""

    def __init__(self, secret_hash: str, lease: float) -> None:
        self.secret_hash = secret_hash
        self.lease = lease
        self.lifetime = Lifetime()
        self.accepted = 1
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.clients: set[socket.socket] = set()
        self.requests: queue.SimpleQueue[tuple[socket.socket, int, bytes]] = queue.SimpleQueue()

    def run(self) -> None:
        for target in (self.accept, self.watch_lease):
            threading.Thread(target=target, daemon=True).start()
        print(f"\n{BANNER}{self.listener.getsockname()[1]}", flush=True)
        done, trace, value = 0, b"", b""
        while True:
            client, number, payload = self.requests.get()
            if number == 0:
                return
            if number > done:
                done, value, begun = number, b"", time.monotonic()
                trace, value = execute(payload, number == 1)
                self.lifetime.exit_if_stopped()
                if number > 1:
                    self.lifetime.record_call(time.monotonic() - begun)
            del payload
            with contextlib.suppress(OSError):
                client.sendall(HEADER.pack(len(trace), len(value)) + trace)
                client.sendall(value)

    def watch_lease(self) -> None:
        """Frees the job's resources if the client has died, or a call's thread blocks the exit."""
        unattended, agent = 0, os.environ.get("METE_NODE_ADDRESS", "")
        # In a container with its own network, a loopback address is not the agent's.
        sees_agent = not is_agent_down(agent)
        while unattended < self.lease:
            time.sleep(1)
            # The client comes through the agent, and waits while that is down.
            is_attended = self.clients or (sees_agent and is_agent_down(agent))
            unattended = 0 if is_attended and threading.main_thread().is_alive() else unattended + 1
        os.write(2, b"the executor's client is gone\n")
        os._exit(1)

    def accept(self) -> None:
        while True:
            try:
                client, _ = self.listener.accept()
                threading.Thread(target=self.read, args=(client,), daemon=True).start()
            except (OSError, RuntimeError):  # Out of descriptors or threads.
                time.sleep(1)

    def read(self, client: socket.socket) -> None:
        with client, client.makefile("rb") as stream, contextlib.suppress(OSError):
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            client.settimeout(10)
            if hashlib.sha256(stream.read(SECRET_BYTES)).hexdigest() != self.secret_hash:
                return
            client.settimeout(None)
            self.clients.add(client)
            try:
                while len(header := stream.read(HEADER.size)) == HEADER.size:
                    number, size = HEADER.unpack(header)
                    retires = number > self.accepted and self.lifetime.must_retire()
                    if size and not retires:
                        self.accepted = max(self.accepted, number)
                    client.sendall(RETIRING if retires else ACCEPTED)
                    payload = stream.read(size)
                    if len(payload) == size and number <= self.accepted:
                        self.requests.put((client, number, payload))
                    del payload
            except MemoryError:
                traceback.print_exc()
                os._exit(1)
            finally:
                self.clients.discard(client)


def main() -> None:
    secret_hash, lease = sys.argv[2:]
    del sys.argv[1:]
    sys.path[:0] = filter(None, os.environ.pop("METE_WORKER_PATH").split(os.pathsep))
    Server(secret_hash, float(lease)).run()


if __name__ == "__main__":
    main()
