"""Identities of simulated processes, and the certificates that they would present.

Nothing is signed. `FakeAuthorities` replaces `skep.identity.authority`, because real certificates
vary in length between runs.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS, ClusterId, replace
from skep.domain.identity import (
    FORWARDED,
    Caller,
    Identity,
    IssuedIdentity,
    Role,
    current_caller,
)
from skep.domain.rows.authority import Authority, JoinKey
from skep.domain.rows.users import FIRST_ADMIN
from skep.identity.adapters.credentials import IDENTITY_FORMAT, IdentityMetadata
from skep.identity.certificates import BACKDATING_S
from skep.runtime.env import Ids

CLUSTER = ClusterId("simulated")
RENEW = "skep.v1.Identity/Renew"
FAR_NS = 1 << 62
_NO_KEY = JoinKey(id="", secret=b"", certificate=b"")
_RENEWING = {Role.WORKER: Role.RENEW_WORKER, Role.MANAGER: Role.RENEW_MANAGER}


class SimIdentity:
    """One machine's identity, as a stand-in for `Credentials`.

    Machines named like m1 are managers, machines named like w1 are workers, and all others are
    admins.
    """

    def __init__(self, machine: str) -> None:
        self.machine = machine
        role = {"m": Role.MANAGER, "w": Role.WORKER}.get(machine[:1], Role.ADMIN)
        if not machine[1:].isdigit():
            role = Role.ADMIN
        name = FIRST_ADMIN if role is Role.ADMIN else machine
        self.identity = Identity(cluster_id=CLUSTER, role=role, name=name)
        self.metadata = IdentityMetadata(
            format=IDENTITY_FORMAT, identity=self.identity, starts_at_ns=0, expires_at_ns=FAR_NS
        )
        # Admins are root on a manager's machine, so they never need to renew.
        self.key = "" if role is Role.ADMIN else machine
        self.renewals = 0

    @property
    def directory(self) -> SimIdentity:
        return self

    def take(self, issued: IssuedIdentity) -> None:
        """Replace the identity, as `write_identity` does in a directory."""
        self.metadata = IdentityMetadata(
            format=IDENTITY_FORMAT,
            identity=issued.identity,
            starts_at_ns=issued.starts_at_ns,
            expires_at_ns=issued.expires_at_ns,
            authority_serial=issued.authority_serial,
        )
        self.renewals += 1

    def refresh(self) -> bool:
        return True

    def caller(self, method: str, wall_ns: int) -> Caller:
        """Return the caller for a call made now. A node with an expired certificate can only renew
        it.
        """
        identity, expires_at_ns = self.identity, self.metadata.expires_at_ns
        if expires_at_ns <= wall_ns and method == RENEW:
            identity = replace(identity, role=_RENEWING[identity.role])
            expires_at_ns = FAR_NS
        return Caller(
            identity=identity,
            serial=str(self.renewals),
            expires_at_ns=expires_at_ns,
            key=self.key,
            address=self.machine,
        )


def with_forwarder(own: Caller, method: str) -> Caller:
    """Return the caller on whose behalf a process makes a call."""
    if not method.startswith(FORWARDED):
        return own
    return replace(current_caller.get() or own, forwarder=own)


def new_authority(node_lifetime_s: int) -> Authority:
    """Return a cluster's initial CA."""
    return Authority(
        id=CLUSTER,
        certificate=b"root 1",
        key=b"",
        roots=b"root 1",
        node_lifetime_s=node_lifetime_s,
        worker_join=_NO_KEY,
        manager_join=_NO_KEY,
    )


class FakeAuthorities:
    """A fake `skep.identity.authority` that signs nothing."""

    @staticmethod
    def issue(
        authority: Authority, _public: bytes, identity: Identity, wall_ns: int
    ) -> IssuedIdentity:
        return IssuedIdentity(
            uri=identity.uri,
            starts_at_ns=wall_ns - BACKDATING_S * SECOND_NS,
            expires_at_ns=wall_ns + authority.node_lifetime_s * SECOND_NS,
            certificate=b"certificate",
            renewal=b"renewal",
            roots=authority.roots,
            authority_serial=authority.serial,
        )

    @staticmethod
    def with_new_root(authority: Authority, _wall_ns: int, _ids: Ids) -> Authority:
        root = f"root {authority.serial + 1}".encode()
        return replace(
            authority,
            certificate=root,
            roots=authority.certificate + root,
            cross_signed=b"crossed",
            serial=authority.serial + 1,
        )


class FakeCertificates:
    """A fake of the parts of `skep.identity.certificates` that managers use."""

    @staticmethod
    def key_digest(public: bytes) -> str:
        return public.decode()

    @staticmethod
    def digest(certificate: bytes) -> bytes:
        return certificate

    @staticmethod
    def read_expires_at_ns(_certificate: bytes) -> int:
        return FAR_NS
