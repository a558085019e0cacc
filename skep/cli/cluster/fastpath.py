"""Reading commands in a third of the time: a manager makes what they show, in one call by libcurl.

The client, gRPC and the classes of the domain take ten times as long to import as Python takes to
start. What isn't plain is left to them: the first command on a cluster, any error, long lists. They
make the call again.
"""

from __future__ import annotations

import json
import os
import struct
import time

from skep.cli.context import connection_cache
from skep.cli.options import ClusterOptions, InspectOptions, StaleOptions

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from skep.discovery.resolve import Access

FILE = "clusters.json"
URL = "/skep.v1.Control/Show"
# A manager answers within milliseconds. During an election, the client's patience is needed.
CONNECT_LIMIT_MS = 500
CALL_LIMIT_MS = 2_000
# How gRPC frames a message: whether it is compressed, and its length.
_FRAME = struct.Struct(">BI")


def answered(command: str, options: ClusterOptions) -> bool:
    """Whether a command was carried out."""
    if isinstance(options, InspectOptions) and options.pretty:
        return False
    if isinstance(options, StaleOptions) and options.stale:
        return False
    from skep.cli.views import shown
    from skep.listing.rows import Listing

    found = ask(shown.request(command, options), options)
    if found is None:
        return False
    is_list = "inspect" not in command
    shown.write(Listing(*found) if is_list else found, options)
    return True


def ask(request: dict[str, Any], options: ClusterOptions, limit_ms: int = CALL_LIMIT_MS) -> Any:
    """A manager's answer to a `ShowRequest`; None if there is no plain one."""
    way = connection_cache.read(FILE).get(connection_cache.which(options))
    if way is None or way["until_ns"] < time.time_ns():
        return None
    if connection_cache.stamps(way["stamps"]) != way["stamps"]:
        return None
    body = json.dumps(request).encode()
    for address in way["managers"]:
        answer = _call(address, way, body, limit_ms)
        if answer is not None:
            return json.loads(json.loads(answer)["json"]) if answer else None
    return None


def _call(address: str, way: dict[str, Any], body: bytes, limit_ms: int) -> bytes | None:
    """The message with which a manager answers; empty for an error, None if it isn't reached."""
    try:
        import pycurl
    except ImportError:
        return b""
    lines: list[bytes] = []
    received: list[bytes] = []
    curl = pycurl.Curl()
    port = address.rpartition(":")[2]
    for option, value in (
        # The certificate has this name, whatever the address is.
        (pycurl.URL, f"https://{way['host']}:{port}{URL}"),
        (pycurl.CONNECT_TO, [f"::{address}"]),
        (pycurl.PROXY, ""),
        (pycurl.HTTP_VERSION, pycurl.CURL_HTTP_VERSION_2TLS),
        (pycurl.CAINFO, os.path.join(way["identity"], "ca.pem")),
        (pycurl.SSLCERT, os.path.join(way["identity"], "cert.pem")),
        (pycurl.SSLKEY, os.path.join(way["identity"], "key.pem")),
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
        is_unreached = error.args[0] in (pycurl.E_COULDNT_CONNECT, pycurl.E_COULDNT_RESOLVE_HOST)
        return None if is_unreached else b""
    frame = b"".join(received)
    is_well = any(line.strip().lower() == b"grpc-status: 0" for line in lines)
    if not is_well or len(frame) < _FRAME.size or frame[0]:
        return b""
    return frame[_FRAME.size :]


def remember(options: ClusterOptions, access: Access) -> None:
    """Keep how a cluster was reached. That isn't possible if its identity has an encrypted key, or
    ends soon, of which the client warns."""
    from pathlib import Path

    from skep.cli.context import expiry
    from skep.discovery import context_store, layout
    from skep.discovery.local import home
    from skep.domain.identity import manager_host
    from skep.errors import Rejected
    from skep.identity.adapters.credentials import read_note
    from skep.identity.adapters.privatekey import is_encrypted_key

    if not access.identity:
        return
    folder = os.path.abspath(access.identity)
    try:
        note = read_note(Path(folder))
        with open(os.path.join(folder, "key.pem"), "rb") as file:
            if is_encrypted_key(file.read()):
                return
    except (OSError, Rejected):
        return
    machine = layout.this_machine()
    paths = (
        context_store.path(),
        home.root() / "default/cluster.json",
        Path(folder).parent / "cluster.json",
        *(machine.file(unit) for unit in (layout.MANAGER, layout.AGENT)),
        *(Path(folder) / name for name in ("identity.json", "cert.pem", "ca.pem")),
    )
    way = {
        "managers": access.managers,
        "identity": folder,
        "host": manager_host(note.identity.cluster_id),
        "until_ns": note.expires_ns - expiry.WARNING_NS,
        "stamps": connection_cache.stamps([str(path) for path in paths]),
    }
    entry = connection_cache.which(options)
    if connection_cache.read(FILE).get(entry) != {**way, "managers": [*access.managers]}:
        connection_cache.write(FILE, entry, way)
