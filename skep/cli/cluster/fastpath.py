"""Fast path for read-only commands, which fetches server-rendered output in one libcurl request.

It takes a third of the usual time, because importing the client, gRPC and the domain classes takes
ten times as long as starting Python. The full client is used as a fallback for the first command
against a cluster, for errors, and for long lists.
"""

from __future__ import annotations

import json
import os
import struct
import time

from skep.cli.context import connection_cache
from skep.cli.options import (
    ClusterOptions,
    InspectOptions,
    ProjectOptions,
    ServiceRefOptions,
    StaleOptions,
)
from skep.cli.project_directory import is_in_project

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from skep.discovery.resolve import Access

FILE = "clusters.json"
URL = "/skep.v1.Control/GetTable"
# A manager responds within milliseconds. During an election, fall back to the client's retries.
CONNECT_LIMIT_MS = 500
CALL_LIMIT_MS = 2_000
# gRPC message header: compression flag and length.
_FRAME = struct.Struct(">BI")


def try_run(command: str, options: ClusterOptions) -> bool:
    """Try to run a command on the fast path, and return whether it was handled."""
    if isinstance(options, InspectOptions) and options.pretty:
        return False
    if isinstance(options, StaleOptions) and options.stale:
        return False
    if isinstance(options, ServiceRefOptions) and vars(options)["refs"] and is_in_project():
        # Short names depend on the project's files.
        return False
    from skep.cli.views import shown
    from skep.listing.rows import Listing

    request = shown.request(command, options)
    if command == "ps.ps":
        from skep.cli.cluster import project_cache

        assert isinstance(options, ProjectOptions)
        name = project_cache.find_name(options)
        if name is None or options.services or vars(options)["list_services"]:
            return False
        request["refs"] = (name,) if name else ()
    result = query(request, options)
    if result is None:
        return False
    is_list = "inspect" not in command
    shown.write(Listing(*result) if is_list else result, options)
    return True


def query(request: dict[str, Any], options: ClusterOptions, limit_ms: int = CALL_LIMIT_MS) -> Any:
    """Call `GetTable` and return the response, or None if the fast path cannot serve it."""
    connection = connection_cache.read(FILE).get(connection_cache.cache_key(options))
    if connection is None or connection["until_ns"] < time.time_ns():
        return None
    if connection_cache.stamps(connection["stamps"]) != connection["stamps"]:
        return None
    body = json.dumps(request).encode()
    for address in connection["managers"]:
        response = _call(address, connection, body, limit_ms)
        if response is not None:
            return json.loads(json.loads(response)["json"]) if response else None
    return None


def _call(address: str, connection: dict[str, Any], body: bytes, limit_ms: int) -> bytes | None:
    """Call a manager and return its response, which is empty on error and None if it is
    unreachable.
    """
    try:
        import pycurl
    except ImportError:
        return b""
    lines: list[bytes] = []
    received: list[bytes] = []
    curl = pycurl.Curl()
    is_tunnel = address.startswith("/")
    port = "443" if is_tunnel else address.rpartition(":")[2]
    for option, value in (
        # The certificate is issued for this name, regardless of the address.
        (pycurl.URL, f"https://{connection['host']}:{port}{URL}"),
        (pycurl.UNIX_SOCKET_PATH, address) if is_tunnel else (pycurl.CONNECT_TO, [f"::{address}"]),
        (pycurl.PROXY, ""),
        (pycurl.HTTP_VERSION, pycurl.CURL_HTTP_VERSION_2TLS),
        (pycurl.CAINFO, os.path.join(connection["identity"], "ca.pem")),
        (pycurl.SSLCERT, os.path.join(connection["identity"], "cert.pem")),
        (pycurl.SSLKEY, os.path.join(connection["identity"], "key.pem")),
        (pycurl.CONNECTTIMEOUT_MS, min(CONNECT_LIMIT_MS, limit_ms)),
        (pycurl.TIMEOUT_MS, limit_ms),
        (pycurl.NOSIGNAL, 1),
        (pycurl.POSTFIELDS, _FRAME.pack(0, len(body)) + body),
        (
            pycurl.HTTPHEADER,
            ["content-type: application/grpc", "te: trailers", "skep-encoding: json", "accept:"],
        ),
        (pycurl.HEADERFUNCTION, lines.append),
        (pycurl.WRITEFUNCTION, received.append),
    ):
        curl.setopt(option, value)
    try:
        curl.perform()
    except pycurl.error as error:
        is_unreachable = error.args[0] in (pycurl.E_COULDNT_CONNECT, pycurl.E_COULDNT_RESOLVE_HOST)
        return None if is_unreachable else b""
    frame = b"".join(received)
    is_ok = any(line.strip().lower() == b"grpc-status: 0" for line in lines)
    if not is_ok or len(frame) < _FRAME.size or frame[0]:
        return b""
    return frame[_FRAME.size :]


def cache_connection(options: ClusterOptions, access: Access) -> None:
    """Cache a cluster's connection details for the fast path.

    The fast path is not used if the identity's key is encrypted, or if its certificate expires
    soon, because the full client warns about that.
    """
    from pathlib import Path

    from skep import ssh
    from skep.cli.context import expiry
    from skep.discovery import context_store, layout
    from skep.discovery.local import home
    from skep.domain.identity import manager_host
    from skep.errors import Rejected
    from skep.identity.adapters.credentials import read_identity_metadata
    from skep.identity.adapters.privatekey import is_encrypted_key

    if not access.identity:
        return
    directory = os.path.abspath(access.identity)
    try:
        note = read_identity_metadata(Path(directory))
        with open(os.path.join(directory, "key.pem"), "rb") as file:
            if is_encrypted_key(file.read()):
                return
    except (OSError, Rejected):
        return
    machine = layout.this_machine()
    paths = (
        context_store.path(),
        home.root() / "default/cluster.json",
        Path(directory).parent / "cluster.json",
        *(machine.config_file(unit) for unit in (layout.MANAGER, layout.AGENT)),
        *(Path(directory) / name for name in ("identity.json", "cert.pem", "ca.pem")),
    )
    # A tunnel is cached as its socket. If that is closed, the full client logs in.
    managers = [
        ssh.find_forwarded_socket(ssh.parse_address(at)) if ssh.is_address(at) else at
        for at in access.managers
    ]
    connection = {
        "managers": [address for address in managers if address],
        "identity": directory,
        "host": manager_host(note.identity.cluster_id),
        "until_ns": note.expires_at_ns - expiry.WARNING_NS,
        "stamps": connection_cache.stamps([str(path) for path in paths]),
    }
    entry = connection_cache.cache_key(options)
    if connection_cache.read(FILE).get(entry) != connection:
        connection_cache.write(FILE, entry, connection)
