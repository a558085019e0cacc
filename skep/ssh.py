"""SSH destinations, and the command lines with which the system's ssh(1) reaches them.

ssh applies the user's configuration, checks host keys and prompts on the terminal. Where it can,
it keeps one connection per destination open in the background, so that later commands need no
login. Most commands load this module, so it must not import anything slow.
"""

from __future__ import annotations

import hashlib
import os
from typing import NamedTuple

from skep import portability
from skep.patterns import Pattern

# How long an unused connection stays open.
PERSIST_S = 600
# ssh closes a connection after three missed keepalives.
KEEPALIVE_S = 5

SCHEME = "ssh://"
DEFAULT_CONTROL_ADDRESS = "127.0.0.1:7410"

# ssh may pass the user and the host to a shell, and an address may come from someone else's file.
_HOST = r"\w[\w.-]*|\[[0-9A-Fa-f:.]+\]"
_ADDRESS = Pattern(rf"ssh://(?:(\w[\w.@+-]*)@)?({_HOST})(?::([0-9]{{1,5}}))?(?:\?(.+))?")
_CONTROL_ADDRESS = Pattern(rf"(?:{_HOST}):[0-9]{{1,5}}")


class Destination(NamedTuple):
    """An SSH server and a login. Fields that are None default to the user's SSH configuration."""

    host: str
    """A host name, an IP address without brackets, or an alias from the SSH configuration."""
    user: str | None = None
    port: int | None = None
    key: str | None = None
    """The absolute path of a private key."""

    def __str__(self) -> str:
        """Format the destination as an argument of ssh."""
        return f"{self.user}@{self.host}" if self.user else self.host


def find_control_socket(destination: Destination) -> str:
    """Return the path of the shared connection's socket, or "" if connections cannot be shared.

    The socket exists only while the connection is open.
    """
    directory = portability.create_socket_directory()
    name = hashlib.sha256(repr(tuple(destination)).encode()).hexdigest()[:16]
    return directory and os.path.join(directory, name)


def build_command(destination: Destination, *options: str) -> list[str]:
    """Return the command line of ssh, up to the remote command. `options` take precedence."""
    command = ["ssh", *options, "-o", f"ServerAliveInterval={KEEPALIVE_S}"]
    if socket := find_control_socket(destination):
        command += ("-S", socket, "-o", "ControlMaster=auto", "-o", f"ControlPersist={PERSIST_S}")
    if destination.port is not None:
        command += ("-p", str(destination.port))
    if destination.key is not None:
        command += ("-i", destination.key)
    return [*command, "--", str(destination)]


class Tunnel(NamedTuple):
    """The parts of a manager's ssh:// address."""

    destination: Destination
    control_address: str = DEFAULT_CONTROL_ADDRESS
    """The manager's "host:port", as seen from the SSH server."""


def is_address(address: str) -> bool:
    """Return whether a manager address is reached over SSH."""
    return address.startswith(SCHEME)


def format_address(destination: Destination, control_address: str = "") -> str:
    """Return the address of the manager that `destination` reaches at `control_address`."""
    from urllib.parse import quote

    user = f"{destination.user}@" if destination.user else ""
    host = f"[{destination.host}]" if ":" in destination.host else destination.host
    port = "" if destination.port is None else f":{destination.port}"
    control = "" if control_address == DEFAULT_CONTROL_ADDRESS else control_address
    parameters = (("control", control), ("key", destination.key))
    query = "&".join(f"{name}={quote(value, '/:[]')}" for name, value in parameters if value)
    return f"{SCHEME}{user}{host}{port}{query and '?'}{query}"


def parse_address(address: str) -> Tunnel:
    """Parse "ssh://[USER@]HOST[:PORT][?control=HOST:PORT][&key=PATH]". Raises ValueError."""
    from urllib.parse import unquote

    if match := _ADDRESS.fullmatch(address):
        user, host, port, query = match.groups()
        pairs = (item.partition("=") for item in (query.split("&") if query else ()))
        parameters = {name: unquote(value) for name, _, value in pairs}
        control = parameters.pop("control", DEFAULT_CONTROL_ADDRESS)
        key = parameters.pop("key", None)
        if key is not None and not os.path.isabs(key := os.path.expanduser(key)):
            raise ValueError(f"invalid address '{address}': the key's path must be absolute")
        if not parameters and _CONTROL_ADDRESS.fullmatch(control) and 0 < int(port or 1) < 1 << 16:
            destination = Destination(host.strip("[]"), user, int(port) if port else None, key)
            return Tunnel(destination, control)
    raise ValueError(
        f"invalid address '{address}': must be ssh://[USER@]HOST[:PORT], optionally followed by "
        "?control=HOST:PORT&key=PATH"
    )


def find_forwarded_socket(tunnel: Tunnel) -> str:
    """Return the socket that the shared connection forwards to the manager, or "" if connections
    cannot be shared.
    """
    control_socket = find_control_socket(tunnel.destination)
    suffix = hashlib.sha256(tunnel.control_address.encode()).hexdigest()[:8]
    return control_socket and f"{control_socket}-{suffix}"
