"""SSH destinations, and the command lines with which the system's ssh(1) reaches them.

ssh applies the user's configuration, checks host keys and prompts on the terminal. Where it can,
it keeps one connection per destination open in the background, so that later commands need no
login. The CLI's fast path loads this module, so it must not import anything slow.
"""

from __future__ import annotations

import hashlib
import os
from typing import NamedTuple

from skep import portability

# How long an unused connection stays open.
PERSIST_S = 600
# ssh closes a connection after three missed keepalives.
KEEPALIVE_S = 5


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
