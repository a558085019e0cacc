"""Checks the Docker engine that the nodes of a local cluster share."""

from __future__ import annotations

import http.client
import json
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

from skep.errors import ErrorKind, OperationError
from skep.worker.engine.docker.core.capabilities import is_podman
from skep.worker.engine.docker.core.daemonfile import RUNTIME
from skep.worker.engine.docker.core.description import why_unfit

DEFAULT = "unix:///var/run/docker.sock"
PODMAN = "unix:///run/podman/podman.sock"
LOOK_DEADLINE_S = 10.0
_UNIX = "unix://"


def chosen(host: str | None) -> str:
    """The engine's address: the requested one, the one that Docker's own command uses, or Podman if
    there is no Docker. Raises OperationError for an engine on another machine."""
    found = host or os.environ.get("DOCKER_HOST") or _present()
    if not found.startswith(_UNIX):
        raise OperationError(
            f"--docker-host {found}: nodes of a local cluster need an engine on this machine; "
            f"name its socket, as in {DEFAULT}",
            ErrorKind.INVALID,
        )
    return found


def _present() -> str:
    sockets = (Path(host.removeprefix(_UNIX)) for host in (DEFAULT, PODMAN))
    has_docker, has_podman = (path.exists() for path in sockets)
    return PODMAN if has_podman and not has_docker else DEFAULT


def look(host: str, warn: Callable[[str], None], *, is_kernel: bool) -> None:
    """Check that the engine answers, and warn about missing features. Raises OperationError."""
    try:
        info, version = (_ask(host.removeprefix(_UNIX), path) for path in ("/info", "/version"))
    except (OSError, ValueError, http.client.HTTPException) as error:
        why = getattr(error, "strerror", None) or error
        raise OperationError(
            f"no Docker engine answers at {host} ({why}); start dockerd or podman.socket, name "
            "another one by --docker-host, or leave '--engine docker' out",
            ErrorKind.UNREACHABLE,
        ) from None
    if unfit := why_unfit(info):
        raise OperationError(f"the engine at {host} can't be used: {unfit}", ErrorKind.REFUSED)
    if not is_kernel:
        warn(
            "without '--plane kernel', containers can have no networks of Skep's: "
            "only 'network_mode: host', 'bridge' or 'none'"
        )
    elif is_podman(version):
        if info.get("CgroupDriver") == "systemd":
            warn(
                "Podman leaves control groups to systemd, which has no place for "
                "containers with virtual addresses; run: skep node setup-podman"
            )
    elif RUNTIME not in info.get("Runtimes", {}):
        warn(
            f"the Docker engine at {host} lacks Skep's runtime, without which "
            "containers can't be on its networks; run: skep node setup-docker"
        )


class _UnixConnection(http.client.HTTPConnection):
    """HTTP over a unix socket."""

    def __init__(self, path: str, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        """Connect to the socket. Raises OSError."""
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


def _ask(socket_path: str, path: str) -> dict[str, Any]:
    connection = _UnixConnection(socket_path, LOOK_DEADLINE_S)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        found = json.loads(answer.read())
        if answer.status != http.client.OK:
            raise ValueError(found.get("message", answer.status))
        return dict(found)
    finally:
        connection.close()
