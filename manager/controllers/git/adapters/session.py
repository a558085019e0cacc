"""Looks up references and fetches packs; see gitprotocol-v2(5) and gitprotocol-pack(5).

dulwich's clients read the user's configuration, fall back to the dumb protocol, and repeat the
discovery for every fetch. This module uses its parsers on a connection that Skep controls.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple, Protocol

from dulwich import client, protocol
from dulwich.errors import GitProtocolError, HangupException
from dulwich.object_format import get_object_format

from skep.domain.rows.git import GitCredentials
from skep.errors import BudgetExceeded
from skep.manager.controllers.git.core.reports import (
    DOWNLOAD_LIMIT_BYTES,
    GitFailed,
    is_object_id,
    quote_server,
)
from skep.manager.controllers.git.core.urls import (
    BRANCHES,
    TAGS,
    describe_reference,
    is_valid_reference,
)

_HEAD, _PEELED, _DELIMITER = b"HEAD", b"^{}", b"0001"
_DATA, _PROGRESS = b"\x01", b"\x02"
_CAPABILITIES_LIMIT = 100


class Connection(Protocol):
    """A connection to git-upload-pack. Methods raise GitFailed."""

    host_key: str
    """For SSH, the server's key, as soon as it is known and unless it was rejected."""

    def open(self) -> None:
        """Connect, so that the server's advertisement can be read."""

    def send(self, request: bytes) -> None:
        """Send a request, after the previous response has been read."""

    def read(self, size: int) -> bytes:
        """Read from the current response. The result is shorter only at its end."""

    def release(self) -> None:
        """Finish after a complete response. The connection may be reused."""

    def close(self) -> None:
        """Close the connection, unless it has been released."""


class Target(NamedTuple):
    """What a reference points to. `object_id` differs from `commit` for an annotated tag."""

    reference: str
    object_id: bytes
    commit: bytes


class FetchDenied(GitFailed):
    """The server reported an error, for example because a force push has removed the commit."""


class Session:
    """A conversation with a repository about some references, where "" is the default branch.

    Methods raise GitFailed, or BudgetExceeded if the server sends too much.
    """

    def __init__(
        self, connection: Connection, credentials: GitCredentials, references: Collection[str]
    ) -> None:
        self._connection = connection
        self._credentials = credentials
        self._received_bytes = 0
        self._protocol = protocol.Protocol(self._read, lambda data: None)
        self._names = {_HEAD, *(reference.encode() for reference in references if reference)}
        self._ids: dict[bytes, bytes] = {}
        self._default_branch = ""
        self._is_v2 = False
        self._capabilities: set[bytes] = set()
        self._format_name: str | None = None
        connection.open()
        with self._convert_errors():
            self._discover()
            self.object_format = get_object_format(self._format_name)

    @property
    def can_filter(self) -> bool:
        """Whether the server can omit files from a pack, and send them later."""
        return self._is_v2 and b"filter" in self._capabilities

    def resolve(self, reference: str) -> Target:
        """Return the target of one of the session's references."""
        name, default = reference.encode() or _HEAD, self._default_branch
        if name not in self._ids:
            if not reference:
                raise GitFailed(
                    "the repository is empty, or its default branch does not exist; push a "
                    "commit, or follow another branch"
                )
            is_known = default and _HEAD in self._ids
            hint = f" (the default is {describe_reference(default)})" if is_known else ""
            raise GitFailed(
                f"the repository has no {describe_reference(reference)}; push it, or follow "
                f"another {'tag' if reference.startswith(TAGS) else 'branch'}{hint}"
            )
        if not (reference or default):
            raise GitFailed("the server does not report its default branch; specify a branch")
        object_id = self._ids[name]
        return Target(reference or default, object_id, self._ids.get(name + _PEELED, object_id))

    def fetch(self, wants: Sequence[bytes], blob_filter: bytes) -> Iterator[bytes]:
        """Yield a pack with these objects and all that they contain, without history.

        `blob_filter` applies only if the server supports it, and never to the wanted objects.
        """
        with self._convert_errors():
            self._connection.send(self._build_fetch(wants, blob_filter))
            # The pack follows the list of shallow commits.
            while self._read_packet() not in (b"packfile", b"packfile\n", b"NAK", b"NAK\n"):
                pass
            while packet := self._read_packet():
                if packet.startswith(_DATA):
                    yield packet[1:]
                elif not packet.startswith(_PROGRESS):
                    raise self._deny(packet[1:])

    def _build_fetch(self, wants: Sequence[bytes], blob_filter: bytes) -> bytes:
        lines = [b"want " + object_id for object_id in wants]
        if b"shallow" in self._capabilities:
            lines.append(b"deepen 1")
        if self._is_v2:
            lines += [b"filter " + blob_filter] if self.can_filter else []
            command = client.build_fetch_request_v2(self._format_name)
            return _encode_command(command, [*lines, b"ofs-delta", b"no-progress", b"done"])
        # Some servers require "thin-pack", which has no effect on a client without objects.
        wanted = {b"side-band-64k", b"ofs-delta", b"no-progress", b"shallow", b"thin-pack"}
        wanted.add(b"object-format=" + self.object_format.name.encode())
        lines[0] = b" ".join((lines[0], *sorted(wanted & self._capabilities)))
        return _encode_lines(lines) + protocol.pkt_line(None) + _encode_lines([b"done"])

    def _discover(self) -> None:
        first = self._read_packet()
        if first and first.startswith(b"# service="):
            self._read_packet()
            first = self._read_packet()
        if first and first.strip() == b"version 1":
            first = self._read_packet()
        if first and first.strip() == b"version 2":
            self._is_v2 = True
            self._list_references()
        elif first:
            self._read_advertisement(first)

    def _list_references(self) -> None:
        packets = zip(iter(self._read_packet, None), range(_CAPABILITIES_LIMIT), strict=False)
        capabilities = {packet.strip() for packet, _ in packets}
        self._format_name = client.extract_object_format_from_capabilities(capabilities)
        for capability in capabilities:
            if capability.startswith(b"fetch="):
                self._capabilities = set(capability.removeprefix(b"fetch=").split())
        names = sorted(self._names)
        request = client.build_ls_refs_request_v2(capabilities, self._format_name, names)
        self._connection.send(_encode_command(*request))
        for packet in iter(self._read_packet, None):
            ids, symrefs, peeled = client.read_pkt_refs_v2([packet])
            for name, object_id in ids.items():
                self._record(name, object_id)
                self._record(name + _PEELED, peeled.get(name))
                if name == _HEAD:
                    self._record_default(symrefs.get(name, b""))

    def _read_advertisement(self, first: bytes) -> None:
        """Read the response of the original protocol, which lists every reference."""
        line, capabilities = protocol.extract_capabilities(first)
        self._capabilities = set(capabilities)
        self._format_name = client.extract_object_format_from_capabilities(self._capabilities)
        for capability in capabilities:
            if capability.startswith(b"symref=HEAD:"):
                self._record_default(capability.partition(b":")[2])
        packet: bytes | None = line
        while packet:
            object_id, name = packet.split()
            self._record(name, object_id)
            packet = self._read_packet()

    def _record(self, name: bytes, object_id: bytes | None) -> None:
        # Servers match by prefix, or not at all.
        if object_id is not None and name.removesuffix(_PEELED) in self._names:
            if not is_object_id(object_id.decode()):
                raise ValueError("invalid object ID")
            self._ids[name] = object_id

    def _record_default(self, target: bytes) -> None:
        name = target.decode(errors="surrogateescape")
        if name.startswith(BRANCHES) and is_valid_reference(name):
            self._default_branch = name

    def _read_packet(self) -> bytes | None:
        packet = self._protocol.read_pkt_line()
        if packet and packet.startswith(b"ERR "):
            raise self._deny(packet.removeprefix(b"ERR "))
        return packet

    def _deny(self, message: bytes) -> FetchDenied:
        return FetchDenied(f"the Git server reported: {quote_server(message, self._credentials)}")

    def _read(self, size: int) -> bytes:
        self._received_bytes += size
        if self._received_bytes > DOWNLOAD_LIMIT_BYTES:
            raise BudgetExceeded(f"needs a download of more than {DOWNLOAD_LIMIT_BYTES >> 20} MiB")
        return self._connection.read(size)

    @contextlib.contextmanager
    def _convert_errors(self) -> Iterator[None]:
        """Replace dulwich's errors, which quote whatever the server has sent."""
        try:
            yield
        except HangupException:
            raise GitFailed("the Git server closed the connection early; check its log") from None
        except (GitProtocolError, ValueError, IndexError):
            raise GitFailed(
                "the server's response is incomplete, or does not follow Git's protocol"
            ) from None


def _encode_command(command: Sequence[bytes], arguments: Sequence[bytes]) -> bytes:
    return _encode_lines(command) + _DELIMITER + _encode_lines(arguments) + protocol.pkt_line(None)


def _encode_lines(lines: Sequence[bytes]) -> bytes:
    return b"".join(protocol.pkt_line(line.rstrip(b"\n") + b"\n") for line in lines)
