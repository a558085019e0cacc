"""Who takes part in a cluster: roles, the names that certificates carry, and callers.

A certificate names one identity by a URI, `spiffe://CLUSTER/ROLE/NAME`, in the form of SPIFFE
(https://spiffe.io). Roles limit which calls its holder may make; the table is in
`skep.manager.identity.permissions`.
"""

from __future__ import annotations

import enum
import re
from contextvars import ContextVar

import msgspec

from skep.domain.base import ClusterId, Struct, decoder, encode, replace
from skep.errors import Rejected

_URI = re.compile(r"spiffe://([A-Za-z0-9._-]+)/([a-z-]+)/([A-Za-z0-9._@-]+)")


class Role(enum.Enum):
    """The purpose of an identity. A manager that runs tasks as well has one identity of each."""

    WORKER = "worker"
    MANAGER = "manager"
    # The key in a join token: good for joining, and for nothing else.
    JOIN_WORKER = "join-worker"
    JOIN_MANAGER = "join-manager"
    # A node's second certificate, which lives as long as the root: good for renewing the first one.
    RENEW_WORKER = "renew-worker"
    RENEW_MANAGER = "renew-manager"
    VIEWER = "viewer"
    DEPLOYER = "deployer"
    ADMIN = "admin"

    # Each call looks some up. An enum's own is written in Python.
    __hash__ = object.__hash__

    @property
    def renews(self) -> Role | None:
        """The role whose certificates this one is good for renewing, if it is for that."""
        return {Role.RENEW_WORKER: Role.WORKER, Role.RENEW_MANAGER: Role.MANAGER}.get(self)

    @property
    def is_node(self) -> bool:
        """Whether a machine has it, and not a person or a token."""
        return self in (Role.WORKER, Role.MANAGER)

    @property
    def is_person(self) -> bool:
        """Whether people and their programs have it."""
        return self in (Role.VIEWER, Role.DEPLOYER, Role.ADMIN)

    @property
    def is_limited(self) -> bool:
        """Whether its users have a quota, and may be limited to some stacks."""
        return self in (Role.VIEWER, Role.DEPLOYER)


class Identity(Struct, frozen=True, kw_only=True):
    """One name in one cluster: a node's id, a user's name, or a join token's id."""

    cluster_id: ClusterId
    role: Role
    name: str

    @property
    def uri(self) -> str:
        """The text that `parse_uri` reads."""
        return f"spiffe://{self.cluster_id}/{self.role.value}/{self.name}"


def parse_uri(text: str) -> Identity:
    """The identity that a certificate's URI names. Raises Rejected."""
    match = _URI.fullmatch(text)
    if match is None or match[2] not in {role.value for role in Role}:
        raise Rejected(f"{text!r} is not an identity of a Skep cluster")
    return Identity(cluster_id=ClusterId(match[1]), role=Role(match[2]), name=match[3])


def manager_host(cluster_id: ClusterId) -> str:
    """The DNS name that managers' certificates alone have. All calls to managers ask for it, so
    that no worker can pose as a manager, whatever its address."""
    return f"manager.{cluster_id}"


class IssuedIdentity(Struct, frozen=True, kw_only=True):
    """The certificates (PEM) that the authority issues to a node or a user.

    `certificate` is valid until `expires_ns`; `begins_ns` is one hour before it was issued (wall
    times). `renewal` is for the same key, valid as long as the root, and accepted for renewals
    only: with it a node returns whose certificate has expired. `roots` are to be trusted.
    `authority_serial` is `Authority.serial` at the time of issue. `storage` is the chain for
    `RenewRequest.storage_key`, if there was one.
    """

    uri: str
    begins_ns: int
    expires_ns: int
    authority_serial: int = 1
    certificate: bytes
    renewal: bytes = b""
    roots: bytes
    storage: bytes = b""

    @property
    def identity(self) -> Identity:
        """The identity that `uri` names. Raises Rejected."""
        return parse_uri(self.uri)


class Caller(Struct, frozen=True, kw_only=True):
    """Who makes a call, by its certificate.

    `serial` is the certificate's number in hexadecimal digits, `expires_ns` the wall time of its
    end, `key` the SHA-256 of its public key where that is known, `address` where the call came
    from. `forwarder` is the manager that passed the call on.
    """

    identity: Identity
    serial: str
    expires_ns: int
    key: str = ""
    address: str = ""
    forwarder: Caller | None = None


current_caller: ContextVar[Caller | None] = ContextVar("current_caller", default=None)
"""Who made the call that is being handled, set by the transport; None for what the process does by
itself, and for calls through unix sockets."""

FORWARDED = "forwarded/"
"""The prefix of methods that managers forward for other callers."""

_decode_caller = decoder(Caller)


def original_caller(method: str) -> bytes:
    """The caller for whom a manager forwards a call. Empty for other calls, and for the manager's
    own."""
    caller = current_caller.get()
    return encode(caller) if caller is not None and method.startswith(FORWARDED) else b""


def caller_of(method: str, sender: Caller, original: bytes) -> Caller:
    """Who makes a call that `sender` sent: itself, unless it is a manager that forwards it for
    `original`. Raises Rejected."""
    if not method.startswith(FORWARDED) or sender.identity.role is not Role.MANAGER:
        return sender
    if not original:
        return replace(sender, forwarder=sender)
    try:
        return replace(_decode_caller(original), forwarder=sender)
    except msgspec.DecodeError as error:
        raise Rejected(f"a forwarded call names no caller: {error}") from None
