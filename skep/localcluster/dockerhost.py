"""Select and check the Docker engine that the nodes of a local cluster share."""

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
from skep.worker.engine.docker.core.description import find_unsupported_reason

DEFAULT = "unix:///var/run/docker.sock"
PODMAN = "unix:///run/podman/podman.sock"
REQUEST_TIMEOUT_S = 10.0
_UNIX = "unix://"


def select_host(host: str | None) -> str:
    """Return the engine's address.

    The order of precedence is `host`, $DOCKER_HOST, Docker's socket, and Podman's socket.

    Raises:
        OperationError: The address is not a Unix socket.
    """
    address = host or os.environ.get("DOCKER_HOST") or _default_host()
    if not address.startswith(_UNIX):
        raise OperationError(
            f"--docker-host {address}: a local cluster requires an engine on this machine; "
            f"specify its socket, such as {DEFAULT}",
            ErrorKind.INVALID,
        )
    return address


def _default_host() -> str:
    sockets = (Path(host.removeprefix(_UNIX)) for host in (DEFAULT, PODMAN))
    has_docker, has_podman = (path.exists() for path in sockets)
    return PODMAN if has_podman and not has_docker else DEFAULT


def check_engine(host: str, warn: Callable[[str], None], *, is_kernel: bool) -> None:
    """Check that the engine responds, and warn about missing features.

    Raises:
        OperationError: The engine is unreachable or unsupported.
    """
    try:
        info, version = (
            _get_json(host.removeprefix(_UNIX), path) for path in ("/info", "/version")
        )
    except (OSError, ValueError, http.client.HTTPException) as error:
        reason = getattr(error, "strerror", None) or error
        raise OperationError(
            f"cannot connect to the Docker engine at {host} ({reason}); start dockerd or "
            "podman.socket, specify another engine with --docker-host, or omit '--engine docker'",
            ErrorKind.UNREACHABLE,
        ) from None
    if problem := find_unsupported_reason(info):
        raise OperationError(f"cannot use the engine at {host}: {problem}", ErrorKind.REFUSED)
    if not is_kernel:
        warn(
            "without '--plane kernel', containers cannot attach to Skep networks; only "
            "'network_mode: host', 'bridge' and 'none' are supported"
        )
    elif is_podman(version):
        if info.get("CgroupDriver") == "systemd":
            warn(
                "Podman uses the systemd cgroup driver, which does not support containers with "
                "virtual IPs; run: skep node setup --engine podman"
            )
    elif RUNTIME not in info.get("Runtimes", {}):
        warn(
            f"the Docker engine at {host} is missing the Skep runtime, which containers need to "
            "attach to Skep networks; run: skep node setup"
        )


class _UnixConnection(http.client.HTTPConnection):
    """An HTTP connection over a Unix socket."""

    def __init__(self, path: str, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        """Connect to the Unix socket."""
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


def _get_json(socket_path: str, path: str) -> dict[str, Any]:
    connection = _UnixConnection(socket_path, REQUEST_TIMEOUT_S)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        body = json.loads(response.read())
        if response.status != http.client.OK:
            raise ValueError(body.get("message", response.status))
        return dict(body)
    finally:
        connection.close()
