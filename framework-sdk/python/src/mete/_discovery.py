"""Selects the masters and the credentials, in the same order as the command line.

No answer from a server enters the choice, so a server cannot turn TLS off.
"""

from __future__ import annotations

import os
import re
import socket
import stat
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

from mete._credentials import Credentials
from mete._errors import error, invalid
from mete._units import strings

DEFAULT_MASTER = "127.0.0.1:7443"


def discover(
    masters: str | Sequence[str] | None, context: str | None, path: str | os.PathLike[str] | None, framework: str | None
) -> tuple[list[str], Credentials | None]:
    if masters is not None and context is not None:
        raise invalid("context", "pass either masters or context")
    path = path or os.environ.get("METE_CREDENTIALS")
    credentials = Credentials(Path(path), os.environ.get("METE_CREDENTIALS_RUN", "")) if path else None
    if masters is not None:
        addresses = _addresses(masters, "masters")
    elif context := context or os.environ.get("METE_CONTEXT"):
        addresses = _context(context)
    elif "METE_MASTER" in os.environ:
        addresses = _addresses(os.environ["METE_MASTER"], "METE_MASTER")
    else:
        addresses = [] if credentials else _context(None)
    if credentials is None:
        credentials = next((it for it in _on_host(framework) if not addresses or _overlap(addresses, it.masters)), None)
    if credentials is None:
        return addresses or [DEFAULT_MASTER], None
    credentials.masters = list(dict.fromkeys(addresses + credentials.masters))
    if not credentials.masters:
        raise error("NO_CONTEXT", f"the credentials at {credentials.path} are missing or name no master")
    return addresses or credentials.masters, credentials


def _addresses(value: str | Sequence[str], field: str) -> list[str]:
    addresses = ",".join(strings(value)).replace(",", " ").split()
    for address in addresses or [""]:
        match = re.fullmatch(r"[^/]+:(\d+)", address)
        if not match or not 0 < int(match[1]) < 2**16:
            raise invalid(field, f"expected host:port, not {address!r}")
    return list(dict.fromkeys(addresses))


def _directory(variable: str, default: str) -> Path:
    return Path(os.environ.get(variable) or os.path.expanduser(default))


def export_all(masters: str | Sequence[str] | None, context: str | None) -> bool | Literal["cluster"] | None:
    """Whether jobs get the whole environment by default. Without a variable or context, the cluster decides."""
    if given := os.environ.get("METE_EXPORT_ALL", "").strip().lower():
        if given not in ("true", "yes", "1", "false", "no", "0"):
            raise invalid("METE_EXPORT_ALL", f"expected true or false, not {given!r}")
        return given in ("true", "yes", "1")
    context = context or os.environ.get("METE_CONTEXT")
    if masters is not None or (not context and {"METE_MASTER", "METE_CREDENTIALS"} & os.environ.keys()):
        return "cluster"
    where, settings = _read_context(context)
    if not where:
        return "cluster"
    chosen = settings.get("export_all")
    return chosen if isinstance(chosen, bool) else None


def _context(name: str | None) -> list[str]:
    """The masters of this context, or of the current one if there is any."""
    where, settings = _read_context(name)
    return _addresses(settings.get("masters", []), f"{where}.masters") if where else []


def _read_context(name: str | None) -> tuple[str, dict[str, Any]]:
    """The place and the settings of a context; both are empty if there is no current one."""
    path = Path(os.environ.get("METE_CONFIG") or _directory("XDG_CONFIG_HOME", "~/.config") / "mete/config.toml")
    config: dict[str, Any] = {}
    try:
        with suppress(FileNotFoundError):
            config = tomllib.loads(path.read_text("utf-8"))
    except (OSError, ValueError) as failure:
        raise invalid(str(path), str(failure)) from None
    name, contexts = name or config.get("current"), config.get("contexts", {})
    if not name:
        return "", {}
    if name not in contexts:
        raise error("NO_CONTEXT", f"no context {name!r}; {path} has: {', '.join(contexts) or 'none'}")
    return f"{path}: contexts.{name}", contexts[name]


def _on_host(framework: str | None) -> Iterator[Credentials]:
    """What `mete join` stored for the framework and the user, then the login sockets."""
    state = _directory("XDG_STATE_HOME", "~/.local/state")
    homes = [state / "mete/user"]
    if framework:
        homes.insert(0, (Path("/var/lib") if os.geteuid() == 0 else state) / "mete/framework" / framework)
    yield from (Credentials(home) for home in homes if os.path.exists(home / "security/ca.pem"))

    chosen = os.environ.get("METE_SOCKET_DIR")
    directories = map(Path, [chosen] if chosen else ["/run/mete-sockets", f"/tmp/mete-sockets-{os.geteuid()}"])
    listings = [path for directory in directories if _is_trusted(directory) for path in directory.glob("*.masters")]
    # This order puts a master's socket before a login host's and an agent's.
    for listing in sorted(listings, key=lambda path: path.name, reverse=True):
        path = listing.with_suffix(".sock")
        # The login daemon's listing outlives it, so that clients wait for a restart.
        if os.access(listing, os.R_OK) and (path.stem == "login" or _is_served(path)):
            yield Credentials(path)


def _is_trusted(directory: Path) -> bool:
    """A directory that any user could have created must belong to this user or root."""
    try:
        return directory.lstat().st_uid in (0, os.geteuid()) or not directory.parent.stat().st_mode & stat.S_IWOTH
    except OSError:
        return False


def _is_served(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


def _overlap(asked: list[str], known: list[str]) -> bool:
    return bool(set(asked) & set(known) or set(_resolve(asked)) & set(_resolve(known)))


def _resolve(addresses: list[str]) -> Iterator[object]:
    for address in addresses:
        host, _, port = address.rpartition(":")
        with suppress(OSError):
            yield from (found[4] for found in socket.getaddrinfo(host.strip("[]"), port))
