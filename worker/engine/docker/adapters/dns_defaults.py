"""Reads the DNS settings of the local dockerd, which its API does not report."""

from __future__ import annotations

import contextlib
import socket
import struct
from pathlib import Path

from skep.worker.engine.docker.core.daemonfile import DnsDefaults, find_flag, parse_dns_defaults

_CREDENTIALS = struct.Struct("3i")
_DAEMON_FILE = "/etc/docker/daemon.json"
# With socket activation, the socket's peer is systemd.
_PID_FILE = Path("/var/run/docker.pid")
_CONNECT_TIMEOUT_S = 2.0


def read_dns_defaults(url: str) -> DnsDefaults:
    """Return the DNS settings from the flags and configuration file of the engine at `url`.

    This call blocks. The result is empty if the engine is remote or is not dockerd. If its process
    is not visible, only the default configuration file is read.
    """
    if not url.startswith("unix://"):
        return DnsDefaults()
    arguments: list[str] = []
    with contextlib.suppress(OSError, ValueError):
        pid = _find_peer(url.removeprefix("unix://"))
        peer = Path(f"/proc/{int(_PID_FILE.read_text()) if pid == 1 else pid}")
        arguments = (peer / "cmdline").read_text(errors="replace").split("\0")
        if "dockerd" not in arguments[0]:
            return DnsDefaults()
    path = next(iter(find_flag(arguments, "--config-file")), _DAEMON_FILE)
    try:
        text = Path("/", path).read_text()
    except (OSError, ValueError):
        text = ""
    return parse_dns_defaults(arguments, text)


def _find_peer(path: str) -> int:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(_CONNECT_TIMEOUT_S)
        connection.connect(path)
        raw = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(raw)[0])
