"""Join tokens, and the `skep.v1.Identity` messages for joining and certificate renewal."""

from __future__ import annotations

import base64
import re

from skep.domain.base import ClusterId, NodeId, Struct, redacted_repr
from skep.domain.identity import IssuedIdentity
from skep.domain.mesh import MeshLocation
from skep.domain.messages.session import MachineClaim
from skep.domain.rows.nodes import Availability, NodeRole
from skep.errors import Rejected

REMOVED = "removed"
"""The error detail indicating that the calling node was permanently removed."""


FORMER_NODE = "former-node"

_PREFIX = "SKEP-1-"
_DIGEST_BYTES = 32
# 64 bytes in unpadded base64.
_TOKEN = re.compile(_PREFIX + r"[A-Za-z0-9_-]{86}")


class JoinToken(Struct, frozen=True, kw_only=True):
    """A parsed join token."""

    root: bytes
    """SHA-256 of the cluster's root certificate."""
    secret: bytes
    """The 32 bytes from which the join key is derived."""

    def __repr__(self) -> str:
        """Return the representation with the secret redacted."""
        return redacted_repr(self, "secret")

    @property
    def text(self) -> str:
        """The token in the text format that `parse_token` accepts."""
        data = base64.urlsafe_b64encode(self.root + self.secret).rstrip(b"=")
        return _PREFIX + data.decode()


def parse_token(text: str) -> JoinToken:
    """Parse a join token. Raise Rejected if it is malformed."""
    text = text.strip()
    if not _TOKEN.fullmatch(text):
        raise Rejected(
            f"invalid join token: must be {_PREFIX} followed by 86 characters; run 'skep "
            "join-token worker' on a manager to print it"
        )
    data = base64.urlsafe_b64decode(text.removeprefix(_PREFIX) + "==")
    return JoinToken(root=data[:_DIGEST_BYTES], secret=data[_DIGEST_BYTES:])


class JoinRequest(Struct, frozen=True, kw_only=True):
    """Joins the cluster as a node.

    The node's ID is derived from its public key (PEM), so a machine cannot claim another node's ID
    and the call is idempotent. The caller's token determines whether the node also becomes a
    manager.
    """

    public_key: bytes
    name: str
    address: str
    availability: Availability = Availability.ACTIVE
    mesh: MeshLocation | None = None
    """The node's location, if the cluster is a mesh. Releases that do not support a mesh omit it.
    Other releases always send it, but a cluster that is not a mesh requires it to be empty.
    """


class JoinResponse(Struct, frozen=True, kw_only=True):
    """The result of joining a cluster."""

    cluster_id: ClusterId
    node_id: NodeId
    identity: IssuedIdentity
    """The new node's worker identity."""
    managers: tuple[str, ...]
    """Control addresses of the managers."""
    is_manager: bool = False
    """Whether the node also becomes a manager."""
    mesh_mtu: int = 0
    """The MTU of the WireGuard tunnel if the cluster is a mesh, or else 0."""


class BecomeManagerRequest(Struct, frozen=True, kw_only=True):
    """Requests a manager identity for a node, given the manager's public key (PEM) and
    addresses.
    """

    public_key: bytes
    control_address: str
    raft_address: str
    feature_level: int = 1
    """See `ManagerReport.feature_level`."""


class BecomeManagerResponse(Struct, frozen=True, kw_only=True):
    """The manager's identity, and the settings for its manager.json."""

    cluster_id: ClusterId
    node_id: NodeId
    name: str
    raft_id: int
    block: int
    identity: IssuedIdentity


class RenewRequest(Struct, frozen=True, kw_only=True):
    """Requests a new certificate for the caller's public key (PEM)."""

    public_key: bytes
    storage_key: bytes = b""
    """If set, a certificate is issued for this GlusterFS public key instead, and the node keeps its
    current certificate.
    """


class GetOwnNodeRequest(Struct, frozen=True, kw_only=True):
    """Requests the `Node` object of the caller."""


class LeaveRequest(Struct, frozen=True, kw_only=True):
    """Removes the calling node from the cluster after all of its tasks have exited.

    CheckLeave takes the same request before the tasks are stopped. It only reports whether Leave
    would be rejected or would interrupt a running job.
    """

    force: bool = False
    """Leave even if volume data would be lost with the node."""
    machine: MachineClaim | None = None
    """The calling machine. Both calls are rejected if it is a duplicate of the node."""


class LeaveResponse(Struct, frozen=True, kw_only=True):
    """Acknowledges a `LeaveRequest`. The node's identity is now invalid."""


class GetJoinTokenRequest(Struct, frozen=True, kw_only=True):
    """Requests the join token for `role`. It is replaced if it has expired, or is about to."""

    role: NodeRole
    rotate: bool = False
    """Replace the token and invalidate the previous one."""
    lifetime_s: int | None = None
    """Lifetime of a new token in seconds, or 0 for unlimited. Defaults to the previous token's
    lifetime.
    """


class GetJoinTokenResponse(Struct, frozen=True, kw_only=True):
    """A join token and the control addresses of the managers, starting with the leader's."""

    token: str
    managers: tuple[str, ...]
    expires_at_ns: int | None = None
    """Wall time at which the token expires. If absent, it is valid as long as the root
    certificate.
    """
    mesh_mtu: int = 0
    """The MTU of the WireGuard tunnel if the cluster is a mesh, or else 0."""

    def __repr__(self) -> str:
        """Return the representation with the token redacted."""
        return redacted_repr(self, "token")


class SetNodeRoleRequest(Struct, frozen=True, kw_only=True):
    """Promotes a node to a manager, or demotes it to a worker."""

    ref: str
    role: NodeRole


class GetAuthorityRequest(Struct, frozen=True, kw_only=True):
    """Requests the certificate authority's state."""


class RotateRootRequest(Struct, frozen=True, kw_only=True):
    """Starts rotating the root certificate. It has no effect while a rotation is in progress."""

    count: int = 0
    """The rotation counter that Docker clients send. Repeating the previous value has no effect."""
    force: bool = False
    """Instead of starting a rotation, finish the current one without the nodes that are down. Those
    nodes must join again.
    """


class AuthorityView(Struct, frozen=True, kw_only=True):
    """The state of the certificate authority."""

    serial: int
    root: str
    """SHA-256 of the root certificate, in hexadecimal."""
    expires_at_ns: int
    is_rotating: bool = False
    nodes: int = 0
    waiting: tuple[str, ...] = ()
    """During a rotation, the names of the nodes that have no certificate from the new root yet."""
