"""Roles, certificate identities and callers.

A certificate carries one identity as a SPIFFE URI (https://spiffe.io),
`spiffe://CLUSTER/ROLE/NAME`. The role limits which calls the holder may make; see
`skep.manager.orchestration.identity.permissions`.
"""

from __future__ import annotations

import enum
from contextvars import ContextVar

import msgspec

from skep.domain.base import ClusterId, Struct, decoder, encode, replace
from skep.errors import Rejected
from skep.patterns import Pattern

_URI = Pattern(r"spiffe://([A-Za-z0-9._-]+)/([a-z-]+)/([A-Za-z0-9._@-]+)")


class Role(enum.Enum):
    """The role of an identity. A manager that also runs tasks has a separate worker identity."""

    WORKER = "worker"
    MANAGER = "manager"
    # The key in a join token, valid only for joining.
    JOIN_WORKER = "join-worker"
    JOIN_MANAGER = "join-manager"
    # A node's renewal certificate, which lives as long as the root and is valid only for renewals.
    RENEW_WORKER = "renew-worker"
    RENEW_MANAGER = "renew-manager"
    VIEWER = "viewer"
    DEPLOYER = "deployer"
    ADMIN = "admin"

    # Roles are hashed on every call, and Enum's default hash is implemented in Python.
    __hash__ = object.__hash__

    @property
    def renews(self) -> Role | None:
        """The role that this renewal role can renew, or None for other roles."""
        return {Role.RENEW_WORKER: Role.WORKER, Role.RENEW_MANAGER: Role.MANAGER}.get(self)

    @property
    def is_node(self) -> bool:
        """Whether this is the role of a node, as opposed to a user or a token."""
        return self in (Role.WORKER, Role.MANAGER)

    @property
    def is_user(self) -> bool:
        """Whether this is the role of a user."""
        return self in (Role.VIEWER, Role.DEPLOYER, Role.ADMIN)

    @property
    def is_limited(self) -> bool:
        """Whether users with this role have a quota and may be restricted to some stacks."""
        return self in (Role.VIEWER, Role.DEPLOYER)


class Identity(Struct, frozen=True, kw_only=True):
    """An identity within a cluster. `name` is a node ID, a user name or a join token ID."""

    cluster_id: ClusterId
    role: Role
    name: str

    @property
    def uri(self) -> str:
        """The identity as a SPIFFE URI."""
        return f"spiffe://{self.cluster_id}/{self.role.value}/{self.name}"


def parse_uri(text: str) -> Identity:
    """Parse a certificate's URI into an identity. Raise Rejected if it is not a Skep identity."""
    match = _URI.fullmatch(text)
    if match is None or match[2] not in {role.value for role in Role}:
        raise Rejected(f"{text!r} is not a valid Skep identity")
    return Identity(cluster_id=ClusterId(match[1]), role=Role(match[2]), name=match[3])


def manager_host(cluster_id: ClusterId) -> str:
    """Return the DNS name that is reserved for manager certificates.

    Every call to a manager verifies this name, so a worker cannot impersonate a manager, regardless
    of its address.
    """
    return f"manager.{cluster_id}"


class IssuedIdentity(Struct, frozen=True, kw_only=True):
    """The PEM certificates that the CA issues to a node or a user."""

    uri: str
    starts_at_ns: int
    """Wall time at which `certificate` becomes valid: one hour before it was issued."""
    expires_at_ns: int
    """Wall time at which `certificate` expires."""
    authority_serial: int = 1
    """`Authority.serial` at the time of issue."""
    certificate: bytes
    renewal: bytes = b""
    """A certificate for the same key that is valid as long as the root, and accepted only for
    renewals. It lets a node rejoin after `certificate` has expired.
    """
    roots: bytes
    """The root certificates to trust."""
    storage: bytes = b""
    """The certificate chain for `RenewRequest.storage_key`, if one was requested."""

    @property
    def identity(self) -> Identity:
        """The identity parsed from `uri`. Raises Rejected if the URI is invalid."""
        return parse_uri(self.uri)


class Delegation(Struct, frozen=True, kw_only=True):
    """An unattended change to a stack, which the leader makes for a user or a followed stack."""

    action: str
    """The name in the audit log, such as "GitDeploy"."""
    stack: str
    planned_account: str = ""
    """Only in the plan for a grant that is not stored yet: the account whose limits will apply."""


class Caller(Struct, frozen=True, kw_only=True):
    """The caller of an RPC, as identified by its certificate."""

    identity: Identity
    serial: str
    """Serial number of the certificate, in hexadecimal."""
    expires_at_ns: int
    """Wall time at which the certificate expires."""
    key: str = ""
    """SHA-256 of the public key, if known."""
    address: str = ""
    """Source address of the call."""
    forwarder: Caller | None = None
    """The manager that forwarded the call, if any."""
    delegation: Delegation | None = None
    """Set if the leader makes the call on behalf of the user. There is then no certificate."""


current_caller: ContextVar[Caller | None] = ContextVar("current_caller", default=None)
"""The caller of the current RPC, set by the transport. None for internal work and for calls over
Unix sockets.
"""

FORWARDED = "forwarded/"
"""The prefix of methods that managers forward on behalf of other callers."""

_decode_caller = decoder(Caller)


def original_caller(method: str) -> bytes:
    """Return the encoded original caller of a forwarded call.

    The result is empty if the call is not forwarded or originates from the manager itself.
    """
    caller = current_caller.get()
    return encode(caller) if caller is not None and method.startswith(FORWARDED) else b""


def caller_of(method: str, sender: Caller, original: bytes) -> Caller:
    """Return the effective caller: `sender`, or `original` if a manager forwarded the call.

    Raises:
        Rejected: `original` cannot be decoded.
    """
    if not method.startswith(FORWARDED) or sender.identity.role is not Role.MANAGER:
        return sender
    if not original:
        return replace(sender, forwarder=sender)
    try:
        return replace(_decode_caller(original), forwarder=sender)
    except msgspec.DecodeError as error:
        raise Rejected(f"invalid caller in forwarded call: {error}") from None
