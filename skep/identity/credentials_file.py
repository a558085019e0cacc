"""The user credentials file: manager addresses, a certificate and its private key."""

from __future__ import annotations

import msgspec

from skep.domain.identity import Identity, IssuedIdentity

FORMAT = 2
SUFFIX = ".skep"


class UserFile(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a credentials file. Its times are wall-clock times."""

    format: int = FORMAT
    managers: tuple[str, ...]
    identity: Identity
    starts_at_ns: int
    expires_at_ns: int
    certificate: str
    roots: str
    key: str

    @property
    def who(self) -> str:
        """The user's role and name, such as "deployer anna"."""
        return f"{self.identity.role.value} {self.identity.name}"


def from_issued(managers: tuple[str, ...], issued: IssuedIdentity, key: bytes) -> UserFile:
    """Build the credentials file for a newly issued identity."""
    return UserFile(
        managers=managers,
        identity=issued.identity,
        starts_at_ns=issued.starts_at_ns,
        expires_at_ns=issued.expires_at_ns,
        certificate=issued.certificate.decode(),
        roots=issued.roots.decode(),
        key=key.decode(),
    )
