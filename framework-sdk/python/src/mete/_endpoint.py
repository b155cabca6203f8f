"""A gRPC channel to one server. Each call is a single attempt."""

from __future__ import annotations

import functools
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import grpc
from google.protobuf.message import Message

from mete._errors import error, from_rpc

OPTIONS: list[tuple[str, int | str]] = [
    ("grpc.max_receive_message_length", 64 << 20),
    # Error details are metadata.
    ("grpc.max_metadata_size", 1 << 20),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Despite its name, this is the connect timeout.
    ("grpc.min_reconnect_backoff_ms", 10_000),
    # A stopped process keeps its connections open, so only pings detect it.
    ("grpc.keepalive_time_ms", 5000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
]


class Stream[R: Message]:
    """The responses of a streaming call. Any thread may cancel it, which ends the iteration."""

    def __init__(self, endpoint: Endpoint, rpc: Any) -> None:
        self.endpoint = endpoint
        self._rpc = rpc
        self._cancelled = False

    def __iter__(self) -> Stream[R]:
        return self

    def __next__(self) -> R:
        try:
            message: R = next(self._rpc)
        except grpc.RpcError as status:
            if self._cancelled:
                raise StopIteration from None
            raise from_rpc(status) from None
        return message

    def __enter__(self) -> Stream[R]:
        return self

    def __exit__(self, *_: object) -> None:
        self.cancel()

    def wait_until_open(self) -> None:
        self._rpc.initial_metadata()

    def cancel(self) -> None:
        self._cancelled = True
        self._rpc.cancel()


class Endpoint:
    """A server that, with TLS, must prove to be of this kind: master, agent or framework."""

    def __init__(self, address: str, kind: str, tls: Callable[[], grpc.ChannelCredentials] | None) -> None:
        self.address = address
        self._kind = kind
        self._tls = tls
        self._lock = threading.Lock()
        self._channel: grpc.Channel | None = None
        self._presented: grpc.ChannelCredentials | None = None
        # Streams can outlive the current channel, so closing that does not end them all.
        self._streams: weakref.WeakSet[Any] = weakref.WeakSet()
        self._closed = False

    @property
    def channel(self) -> grpc.Channel:
        """A channel with the current certificate. Calls on an earlier channel continue."""
        tls = self._tls() if self._tls else None
        with self._lock:
            self._check_open()
            if self._channel is None or tls is not self._presented:
                target, self._presented = f"dns:///{self.address}", tls
                if tls is None:
                    self._channel = grpc.insecure_channel(target, OPTIONS)
                else:
                    name = ("grpc.ssl_target_name_override", f"{self._kind}.mete")
                    self._channel = grpc.secure_channel(target, tls, [*OPTIONS, name])
            return self._channel

    def call[R: Message](
        self, request: Message, response: type[R], *, timeout: float | None = 30, method: str = ""
    ) -> R:
        reply: R = self._invoke("unary_unary", request, response, method, lambda rpc: rpc(request, timeout))
        return reply

    def begin[R: Message](self, request: Message, response: type[R], timeout: float) -> Any:
        """Starts a call and returns its `grpc.Future`."""
        return self._invoke("unary_unary", request, response, "", lambda rpc: rpc.future(request, timeout))

    def stream[R: Message](
        self, request: Message | Iterator[Message], response: type[R], *, method: str = "", timeout: float | None = None
    ) -> Stream[R]:
        kind = "unary_stream" if isinstance(request, Message) else "stream_stream"
        started = self._invoke(kind, request, response, method, lambda rpc: rpc(request, timeout))
        with self._lock:
            self._streams.add(started)
        if self._closed:
            started.cancel()
        return Stream(self, started)

    def reset(self) -> None:
        """Makes the next call connect again, where gRPC would repeat its last connection error."""
        with self._lock:
            self._channel = None

    def close(self) -> None:
        with self._lock:
            self._closed, channel, streams = True, self._channel, list(self._streams)
        for stream in streams:
            stream.cancel()
        if channel:
            channel.close()

    def _check_open(self) -> None:
        if self._closed:
            raise error("CLOSED", "the connection is closed") from None

    def _invoke[R: Message](
        self, kind: str, request: Any, response: type[R], method: str, start: Callable[[Any], Any]
    ) -> Any:
        service, _, name = (method if "." in method else _method(request.DESCRIPTOR, method)).rpartition(".")
        try:
            create = getattr(self.channel, kind)
            return start(create(f"/{service}/{name}", lambda it: it.SerializeToString(), response.FromString))
        except ValueError:
            self._check_open()
            raise
        except grpc.RpcError as status:
            self._check_open()
            failure = from_rpc(status)
            if failure.code == "UNREACHABLE":
                self.reset()
            raise failure from None


@functools.cache
def _method(request: Any, name: str) -> str:
    """The full name of the only RPC that takes this request type, or of the one called `name`."""
    methods = [it for service in request.file.services_by_name.values() for it in service.methods]
    [method] = [it for it in methods if it.input_type is request and name in ("", it.name)]
    return str(method.full_name)
