"""A client's certificate and key, from a directory or a host's socket. Renewed at half their life."""

from __future__ import annotations

import base64
import calendar
import logging
import os
import random
import re
import socket
import tempfile
import threading
import time
from contextlib import closing, suppress
from pathlib import Path

import grpc

from mete._endpoint import Endpoint
from mete._errors import MeteError, UnavailableError, error
from mete.access.v1 import access_pb2

log = logging.getLogger("mete")

SOCKET_TIMEOUT = 10
RESTART_POLL_INTERVAL = 0.05
RENEW_TIMEOUT = 3
RENEW_RETRY = 60
# How soon a rotation of the CA is noticed in the directory or at the socket.
CHECK_INTERVAL = 10


class Chain:
    """The validity and public key of an X.509 chain (RFC 5280, 4.1). It verifies nothing."""

    def __init__(self, pem: str) -> None:
        blocks = re.findall(r"-BEGIN CERTIFICATE-+([^-]+)-", pem)
        bodies = [_der(_der(_der(base64.b64decode(block))[0])[0]) for block in blocks]
        self.public_key = _der(bodies[0][6])[1][1:]
        self.start = max(_timestamp(_der(body[4])[0]) for body in bodies)
        self.end = min(_timestamp(_der(body[4])[1]) for body in bodies)
        self.half_life = (self.start + self.end) / 2
        # A longer chain was signed by a host for one of its users; masters do not renew those.
        self.is_member = len(bodies) == 1


def _der(data: bytes) -> list[bytes]:
    """The contents of consecutive DER elements."""
    elements = []
    while data:
        start, length = 2, data[1]
        if length & 0x80:
            start += length & 0x7F
            length = int.from_bytes(data[2:start], "big")
        elements.append(data[start : start + length])
        data = data[start + length :]
    return elements


def _timestamp(text: bytes) -> int:
    year = "%y" if len(text) == len("YYMMDDhhmmssZ") else "%Y"
    return calendar.timegm(time.strptime(text.decode(), year + "%m%d%H%M%SZ"))


def _tls(bundle: access_pb2.Bundle) -> grpc.ChannelCredentials:
    return grpc.ssl_channel_credentials(bundle.authority.encode(), bundle.key.encode(), bundle.certificate.encode())


class Credentials:
    """Loads on first use. `run` names the task on whose behalf an agent's socket is asked."""

    def __init__(self, path: Path, run: str = "") -> None:
        self.path = (path / "security" if os.path.isdir(path / "security") else path).absolute()
        self._is_socket = path.suffix == ".sock"
        self._run = run
        self._lock = threading.Lock()
        self._tls: grpc.ChannelCredentials | None = None
        self._reload_at = self._check_at = self._expiry = 0.0
        self._authority = ""
        listing = path.with_suffix(".masters") if self._is_socket else self.path / "masters"
        try:
            self.masters = listing.read_text().split()
        except OSError:
            self.masters = []

    def tls(self) -> grpc.ChannelCredentials:
        with self._lock:
            now = time.time()
            if self._tls is None or now >= self._reload_at or self._is_rotated(now):
                self._check_at = now + CHECK_INTERVAL
                try:
                    bundle, chain = self._load()
                    self._tls, self._expiry, self._reload_at = _tls(bundle), chain.end, chain.half_life
                    self._authority = bundle.authority
                except MeteError as failure:
                    if self._tls is None or now >= self._expiry:
                        raise
                    log.warning("cannot renew the certificate yet: %s", failure)
                self._reload_at = min(max(self._reload_at, now + RENEW_RETRY), self._expiry)
            return self._tls

    def _is_rotated(self, now: float) -> bool:
        if now >= self._check_at:
            self._check_at = now + CHECK_INTERVAL
            with suppress(MeteError):
                return (self._ask_socket() if self._is_socket else self._read()).authority != self._authority
        return False

    def _load(self) -> tuple[access_pb2.Bundle, Chain]:
        bundle = self._ask_socket() if self._is_socket else self._read()
        try:
            chain = Chain(bundle.certificate)
        except IndexError, ValueError:
            raise error("DENIED", f"the certificate from {self.path} is damaged") from None
        if chain.is_member and not self._is_socket and not chain.start <= time.time() < chain.half_life:
            try:
                bundle.MergeFrom(self._renew(bundle, chain))
            except MeteError as failure:
                if time.time() >= chain.end:
                    why = "by this machine's clock the certificate has expired, and it was not renewed"
                    raise error(failure.code, f"{why}: {failure.detail}") from None
                log.warning("cannot renew the certificate yet: %s", failure)
        return bundle, Chain(bundle.certificate)

    def _read(self) -> access_pb2.Bundle:
        try:
            ca, cert, key = ((self.path / f"{name}.pem").read_text(errors="replace") for name in ("ca", "cert", "key"))
        except OSError as failure:
            hint = "create them with `mete join` or `mete access export`"
            raise error("DENIED", f"cannot read the credentials: {failure}; {hint}") from None
        return access_pb2.Bundle(authority=ca, certificate=cert, key=key)

    def _ask_socket(self) -> access_pb2.Bundle:
        try:
            with socket.socket(socket.AF_UNIX) as host, host.makefile("rb") as reply:
                host.settimeout(SOCKET_TIMEOUT)
                self._connect(host)
                host.sendall(self._run.encode())
                host.shutdown(socket.SHUT_WR)
                answer = access_pb2.LocalAnswer.FromString(reply.read())
        except OSError as failure:
            raise error("UNREACHABLE", f"no credentials from {self.path}: {failure}") from None
        if not answer.HasField("bundle"):
            code = "DENIED" if answer.refusal else "UNREACHABLE"
            raise error(code, f"no credentials from {self.path}: {answer.refusal or 'no reply'}")
        return answer.bundle

    def _connect(self, host: socket.socket) -> None:
        if self.path.stem != "login":
            host.connect(str(self.path))
            return
        deadline = time.monotonic() + SOCKET_TIMEOUT
        while host.connect_ex(str(self.path)) != 0:
            if time.monotonic() >= deadline:
                raise OSError("this host's login daemon is not running")
            time.sleep(RESTART_POLL_INTERVAL)

    def _renew(self, old: access_pb2.Bundle, chain: Chain) -> access_pb2.Bundle:
        request, tls = access_pb2.RenewRequest(public_key=chain.public_key), _tls(old)
        last = error("UNREACHABLE", "no master is known")
        for address in random.sample(self.masters, len(self.masters)):
            try:
                with closing(Endpoint(address, "master", lambda: tls)) as master:
                    new = master.call(request, access_pb2.RenewResponse, timeout=RENEW_TIMEOUT).bundle
            except UnavailableError as failure:
                last = failure
                continue
            if new.issuer:
                self._save("issuer.pem", new.issuer)
            self._save("cert.pem", new.certificate)
            if new.authority and new.authority != old.authority:
                self._save("ca.pem", new.authority)
            return new
        raise last

    def _save(self, name: str, text: str) -> None:
        try:
            with tempfile.TemporaryDirectory(dir=self.path) as scratch:
                with tempfile.NamedTemporaryFile("w", dir=scratch, delete=False) as file:
                    file.write(text)
                    file.flush()
                    os.fsync(file.fileno())
                os.replace(file.name, self.path / name)
        except OSError as failure:
            log.warning("the renewed certificate was not saved: %s", failure)
