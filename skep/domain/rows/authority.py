"""Rows for the cluster's certificate authority, issued certificates and revocations.

All bytes fields are PEM unless stated otherwise.
"""

from __future__ import annotations

import re

from skep.domain.base import Struct, redacted_repr
from skep.domain.identity import Role
from skep.domain.rows.objects import Object

NODE_LIFETIME_S = 90 * 86_400
JOIN_TOKEN_LIFETIME_S = 86_400


class JoinKey(Struct, frozen=True, kw_only=True):
    """The key from which a join token is built."""

    id: str
    secret: bytes
    """The 32 raw bytes from which the key is derived."""
    certificate: bytes
    """Signed by the root for the token's `id`. The token expires with this certificate."""
    lifetime_s: int = 0
    """Lifetime of this token and its successors in seconds, or 0 to last as long as the root."""

    def __repr__(self) -> str:
        """Return the representation with the secret redacted, so that it is safe to log."""
        return redacted_repr(self, "secret")


class Authority(Object, frozen=True, kw_only=True):
    """The cluster's certificate authority. Its ID is the cluster ID."""

    certificate: bytes
    """The root certificate that is currently used for signing."""
    key: bytes
    """The private key of that root."""
    roots: bytes
    """The roots that nodes trust: one, or two during a rotation."""
    cross_signed: bytes = b""
    """The current root, cross-signed by the previous root, for nodes that do not trust it yet."""
    serial: int = 1
    """Incremented whenever `roots` changes. Nodes with a certificate from an earlier serial renew
    it.
    """
    node_lifetime_s: int = NODE_LIFETIME_S
    """Lifetime of node certificates."""
    rotation_count: int = 0
    """The most recent `RotateRootRequest.count`."""
    worker_join: JoinKey
    manager_join: JoinKey

    def join_key(self, role: Role) -> JoinKey:
        """Return the current key for nodes that join as `role`."""
        return self.manager_join if role is Role.MANAGER else self.worker_join

    @property
    def served_chain(self) -> bytes:
        """The certificates that managers present in addition to their own.

        A joining node finds the root and its token's certificate among them.
        """
        return b"".join(
            (
                self.cross_signed,
                self.certificate,
                self.worker_join.certificate,
                self.manager_join.certificate,
            )
        )

    def __repr__(self) -> str:
        """Return the representation with the key redacted."""
        return redacted_repr(self, "key")


class Certificate(Object, frozen=True, kw_only=True):
    """The latest certificate of a node or user. Its ID is the `identity_id` of that identity."""

    key: str
    """SHA-256 of the public key."""
    expires_at_ns: int
    authority_serial: int
    """`Authority.serial` at the time of issue."""


class Revocation(Object, frozen=True, kw_only=True):
    """A revoked identity. Its ID is the `identity_id` of that identity."""

    expires_at_ns: int
    """Wall time at which all of its certificates have expired and the row can be deleted."""
    reason: str
    key: str = ""
    """SHA-256 of the public key, if known."""


def identity_id(role: Role, name: str) -> str:
    """Return the row ID for an identity."""
    return f"{role.value}/{name}"


_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----.*?-----END \1-----\n?", re.DOTALL)


def split_pem(data: bytes) -> tuple[str, str]:
    """Split PEM data into the certificate chain and the private key. A missing part is ""."""
    text = data.decode("utf-8", "replace")
    blocks = [(match[1], match[0].rstrip("\n") + "\n") for match in _BLOCK.finditer(text)]
    chain = "".join(block for kind, block in blocks if kind == "CERTIFICATE")
    return chain, "".join(block for kind, block in blocks if kind.endswith("PRIVATE KEY"))
