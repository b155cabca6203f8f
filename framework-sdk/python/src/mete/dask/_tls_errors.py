"""Keeps one broken TLS connection from closing the others of its thread. Tasks carry this source too.

OpenSSL queues errors by thread. Python leaves a failed write's error there, and raises it again at the
next read of any connection (CPython issue 148594). Tornado closes a stream after each failure, so that is
where the queue is emptied.
"""

import ssl

from tornado.iostream import IOStream, SSLIOStream

_CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def _close_fd(self: IOStream) -> None:
    IOStream.close_fd(self)
    # Python empties the queue when it creates a connection, and has no call that does only that.
    _CONTEXT.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname="unused")


SSLIOStream.close_fd = _close_fd  # type: ignore[method-assign]
