"""Starts and stops a framework."""

import atexit
import inspect
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from mete._connection import Connection
from mete._dispatcher import Dispatcher
from mete._errors import MeteError, error, invalid
from mete._framework import Framework
from mete._link import Link
from mete._session import Session
from mete._subscription import Subscription
from mete._units import Duration, optional_ms, optional_seconds, string_map, strings
from mete.framework.v1 import framework_pb2 as pb

log = logging.getLogger("mete")


FLUSH_TIMEOUT = 2
JOIN_TIMEOUT = 1
HANDLERS = [name for name in vars(Framework) if not name.startswith("_")]


class Runner:
    """Validates the options and connects."""

    def __init__(
        self,
        framework: Framework,
        *,
        name: str,
        role: str | Sequence[str],
        masters: str | Sequence[str] | None = None,
        context: str | None = None,
        credentials: str | os.PathLike[str] | None = None,
        failover_timeout: Duration | None = None,
        ephemeral: bool = False,
        labels: Mapping[str, str] | None = None,
        service_address: str = "",
        tick: Duration | None = None,
        connect_timeout: Duration | None = None,
    ) -> None:
        _check_handlers(framework)
        registration = pb.SubscribeRequest(
            name=name,
            roles=strings(role),
            failover_timeout_ms=optional_ms(failover_timeout, "failover_timeout"),
            ephemeral=ephemeral,
            labels=string_map(labels, "labels"),
            service_address=service_address,
            describe_slots=True,
            report_waiting=True,
        )
        if not registration.roles:
            raise invalid("role", "at least one is needed")
        if (interval := optional_seconds(tick, "tick")) == 0:
            raise invalid("tick", "must be above 0")
        if address := os.environ.get("METE_TEST_WITNESS"):
            from mete.testing._witness import watch

            framework = watch(framework, address)
        self._link = Link(Connection(masters, context=context, credentials=credentials, framework=name), registration)
        self.session = Session(self._link)
        self._dispatcher = Dispatcher(framework, self.session, interval)
        self._connect(optional_seconds(connect_timeout, "connect_timeout"))

    def _connect(self, timeout: float | None) -> None:
        link, session = self._link, self.session
        try:
            Subscription(link, session._view, session._inbox).start()
            session._calls.start()
            if not link.wait(lambda: session._inbox.connect_at is not None, timeout):
                raise link.last_failure or error("NO_LEADER", f"no leader answers at {', '.join(session.masters)}")
        except BaseException:
            self._disconnect()
            raise

    def serve(self) -> None:
        """Runs the handlers on this thread until the session ends."""
        session = self.session
        session._handler_thread = threading.current_thread()
        try:
            self._dispatcher.run()
            end = self._link.end
            code = end.code if isinstance(end, MeteError) else None
            if end and code != "CLOSED" and not (code == "TORN_DOWN" and session._tearing_down):
                raise end
        except BaseException as failure:
            session._failure = failure
            raise
        finally:
            self._disconnect()

    def _disconnect(self) -> None:
        session = self.session
        try:
            session._calls.flush(FLUSH_TIMEOUT)
        finally:
            cause = f" after {type(session._failure).__name__}: {session._failure}" if session._failure else ""
            self._link.close(error("CLOSED", f"the session is closed{cause}"))
            # A thread that is inside gRPC when the interpreter exits can crash it.
            for thread in self._link.threads:
                thread.join(JOIN_TIMEOUT)
            session._handler_thread = None
            session._finished.set()


def _check_handlers(framework: Framework) -> None:
    if not isinstance(framework, Framework):
        raise TypeError(f"expected an instance of a subclass of mete.Framework, not {framework!r}")
    for name in HANDLERS:
        handler, label = getattr(framework, name), f"{type(framework).__name__}.{name}"
        expected = list(inspect.signature(getattr(Framework, name)).parameters)
        if not callable(handler):
            raise TypeError(f"the attribute {label} hides the handler of that name; rename it")
        if inspect.iscoroutinefunction(handler) or inspect.isgeneratorfunction(handler):
            raise TypeError(f"{label} must be a plain method, without async or yield")
        try:
            inspect.signature(handler, follow_wrapped=False).bind(*expected[1:])
        except TypeError:
            raise TypeError(f"{label} must take ({', '.join(expected)})") from None
    for name in dir(framework):
        for handler in HANDLERS:
            is_default = getattr(getattr(framework, handler), "__func__", None) is getattr(Framework, handler)
            is_similar = name != handler and name.removeprefix("on_").rstrip("sde") == handler.rstrip("sde")
            if is_default and is_similar and callable(getattr(type(framework), name, None)):
                log.warning("%s.%s is not a handler; did you mean `%s`?", type(framework).__name__, name, handler)


def _arguments_of[**P, T](create: Callable[P, Runner]) -> Callable[[Callable[[Runner], T]], Callable[P, T]]:
    """Gives `run` and `start` one list of options, which type checkers and `help` both see."""

    def decorate(function: Callable[[Runner], T]) -> Callable[P, T]:
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            return function(create(*args, **kwargs))

        call.__name__ = call.__qualname__ = function.__name__
        call.__doc__ = function.__doc__
        result = inspect.signature(function).return_annotation
        vars(call)["__signature__"] = inspect.signature(create).replace(return_annotation=result)
        return call

    return decorate


@contextmanager
def _exit_on_sigterm() -> Iterator[None]:
    is_free = threading.current_thread() is threading.main_thread() and not signal.getsignal(signal.SIGTERM)
    if is_free:
        signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        yield
    finally:
        if is_free:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


@_arguments_of(Runner)
def run(runner: Runner) -> None:
    """Runs a framework on this thread until it calls `Session.teardown` or `Session.close`.

    Ctrl-C and SIGTERM disconnect it and raise `KeyboardInterrupt` and `SystemExit`. Its tasks keep
    running, and the next process with the same name takes them over.

    Args:
        name: Identifies the framework across restarts.
        role: The role or roles that its tasks are charged to.
        masters: Addresses as "host:port". They and `credentials` default to the command line's.
        context: A context of `mete context`, in place of `masters`.
        credentials: A credentials directory or a host's socket.
        failover_timeout: How long tasks outlive a disconnected framework; 7 days by default.
        ephemeral: Tears the framework down when it disconnects.
        service_address: The "host:port" of the framework's own API, if it has one.
        tick: The interval of the `tick` handler.
        connect_timeout: A limit for the first connection. By default it warns and keeps trying.

    Raises:
        SupersededError: A newer process has taken over.
        RestoredError: The cluster was restored from a backup.
        TornDownError: An operator or the failover timeout removed the framework.
        UnavailableError: `connect_timeout` has passed.
        InvalidError, DeniedError: The master refused the registration, a claim or a launch.
    """
    with _exit_on_sigterm():
        runner.serve()


@_arguments_of(Runner)
def start(runner: Runner) -> Session:
    """Like `run`, but runs the handlers on a background thread and returns the connected session.

    Leaving its `with` block closes it, and raises an error that ended it unless `wait` already has.
    """
    session = runner.session

    def serve() -> None:
        try:
            runner.serve()
        except Exception as failure:
            log.error("framework %s ended: %s", session.name, failure, exc_info=not isinstance(failure, MeteError))
        finally:
            atexit.unregister(session.close)

    atexit.register(session.close)
    threading.Thread(target=serve, name="mete-handlers", daemon=True).start()
    return session
