"""How machines become nodes of a cluster, and renew what proves it: the calls of
`skep.v1.Identity`, and the text of join tokens."""

from __future__ import annotations

import base64
import re

from skep.domain.base import ClusterId, NodeId, Struct, shielded
from skep.domain.identity import IssuedIdentity
from skep.domain.messages.session import MachineClaim
from skep.domain.rows.nodes import Availability, NodeRole
from skep.errors import Rejected

REMOVED = "removed"
"""The detail of an error by which a node learns that it was removed for good."""

DUPLICATE = "duplicate"
"""The detail of an error by which a machine learns that it is a duplicate of a node. Its value is
`FORMER_NODE` if the machine has been the node."""

FORMER_NODE = "former-node"

_PREFIX = "SKEP-1-"
_DIGEST_BYTES = 32
# 64 bytes in base64, without its padding.
_TOKEN = re.compile(_PREFIX + r"[A-Za-z0-9_-]{86}")


class JoinToken(Struct, frozen=True, kw_only=True):
    """The content of a token: the SHA-256 of the cluster's root certificate, and the 32 bytes that
    make the key to join with."""

    root: bytes
    secret: bytes

    def __repr__(self) -> str:
        """Everything but the secret."""
        return shielded(self, "secret")

    @property
    def text(self) -> str:
        """The text for `parse_token`."""
        data = base64.urlsafe_b64encode(self.root + self.secret).rstrip(b"=")
        return _PREFIX + data.decode()


def parse_token(text: str) -> JoinToken:
    """Parses a token's text. Raises Rejected."""
    text = text.strip()
    if not _TOKEN.fullmatch(text):
        raise Rejected(
            f"this is no join token: it begins with {_PREFIX}, and has 86 characters after that; "
            "on a manager, 'skep join-token worker' prints it"
        )
    data = base64.urlsafe_b64decode(text.removeprefix(_PREFIX) + "==")
    return JoinToken(root=data[:_DIGEST_BYTES], secret=data[_DIGEST_BYTES:])


class JoinRequest(Struct, frozen=True, kw_only=True):
    """Joins the cluster as a node. The node's id is derived from its key (PEM), so that no machine
    can request another's, and a repeated call changes nothing. The caller's token decides whether
    it becomes a manager as well."""

    public_key: bytes
    name: str
    address: str
    availability: Availability = Availability.ACTIVE


class JoinResponse(Struct, frozen=True, kw_only=True):
    """The new node's identity as a worker, the control addresses of the managers, and whether it
    becomes a manager as well."""

    cluster_id: ClusterId
    node_id: NodeId
    identity: IssuedIdentity
    managers: tuple[str, ...]
    is_manager: bool = False


class BecomeManagerRequest(Struct, frozen=True, kw_only=True):
    """From a node that becomes a manager: the manager's own key (PEM) and address."""

    public_key: bytes
    control_address: str
    raft_address: str


class BecomeManagerResponse(Struct, frozen=True, kw_only=True):
    """The manager's identity, and the settings for its manager.json."""

    cluster_id: ClusterId
    node_id: NodeId
    name: str
    raft_id: int
    block: int
    identity: IssuedIdentity


class RenewRequest(Struct, frozen=True, kw_only=True):
    """Requests another certificate for the caller's own key (PEM). With `storage_key`, a node
    requests one for that public key of its GlusterFS, and keeps its own certificate."""

    public_key: bytes
    storage_key: bytes = b""


class GetOwnNodeRequest(Struct, frozen=True, kw_only=True):
    """From a node: requests its own row."""


class LeaveRequest(Struct, frozen=True, kw_only=True):
    """From a node whose tasks have all ended: removes it from the cluster. Refused if content of
    volumes would be lost with the node, unless it `is_forced`. CheckLeave, which comes
    before the tasks end, only says whether Leave would be refused, or a running job interrupted.
    Both are rejected if `machine` is a duplicate of the node."""

    is_forced: bool = False
    machine: MachineClaim | None = None


class LeaveResponse(Struct, frozen=True, kw_only=True):
    """An acknowledgement; the node's identity is now invalid."""


class GetJoinTokenRequest(Struct, frozen=True, kw_only=True):
    """Requests the join token for `role`. With `is_rotated` the token is replaced, and the previous
    one becomes invalid. The new one is valid for `life_s` seconds (0: without an end; absent: as
    long as the previous one was), and one that has ended is replaced when it is requested."""

    role: NodeRole
    is_rotated: bool = False
    life_s: int | None = None


class GetJoinTokenResponse(Struct, frozen=True, kw_only=True):
    """The token, the control addresses of the managers, and the wall time at which the token ends
    (absent: not before the root certificate)."""

    token: str
    managers: tuple[str, ...]
    expires_ns: int | None = None

    def __repr__(self) -> str:
        """Everything but the token."""
        return shielded(self, "token")


class SetNodeRoleRequest(Struct, frozen=True, kw_only=True):
    """Promotes a node to a manager, or demotes it to a worker."""

    ref: str
    role: NodeRole


class GetAuthorityRequest(Struct, frozen=True, kw_only=True):
    """Requests the certificate authority's state."""


class RotateRootRequest(Struct, frozen=True, kw_only=True):
    """Starts the replacement of the root certificate. It has no effect while one is in progress,
    nor with the same `count` as the last time, which Docker's clients send. If it `is_forced`, it
    starts none: the one in progress ends without the nodes that are down, which must join again."""

    count: int = 0
    is_forced: bool = False


class AuthorityView(Struct, frozen=True, kw_only=True):
    """The state of the certificate authority. `root` is the SHA-256 of the root certificate in
    hexadecimal digits. While the root is being replaced, `waiting` are the names of the nodes
    without a certificate of the new one."""

    serial: int
    root: str
    expires_ns: int
    is_rotating: bool = False
    nodes: int = 0
    waiting: tuple[str, ...] = ()
