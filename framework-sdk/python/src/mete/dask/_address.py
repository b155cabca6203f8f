"""Chooses the address that the scheduler listens on."""

import socket
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Any

from mete._connection import Connection
from mete.admin.v1 import admin_pb2


def reachable_host(**target: Any) -> str:
    """This host's address on the route to the nodes, or else to the masters; loopback if all are."""
    request = admin_pb2.ListRequest(kind=admin_pb2.KIND_NODE, page_size=100)
    with closing(Connection(**target)) as connection:
        nodes = [it.node for it in connection.call(request, admin_pb2.ListResponse).objects]
        peers = [*(node.node_address for node in nodes if node.state == "ready"), *connection.masters]
    for peer in filter(None, peers):
        with suppress(OSError):
            source = _source_address(peer)
            if not ip_address(source).is_loopback:
                return f"[{source}]" if ":" in source else source
    return "127.0.0.1"


def _source_address(peer: str) -> str:
    host, _, port = peer.rpartition(":")
    family, kind, _, _, address = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        probe.connect(address)  # Looks the route up, and sends nothing.
        return str(probe.getsockname()[0])
