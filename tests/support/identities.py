"""Certificates for tests: a cluster CA and identity directories."""

from __future__ import annotations

import random
import time
from pathlib import Path

from skep.domain.base import ClusterId
from skep.domain.identity import Identity, IssuedIdentity, Role
from skep.identity import authority, certificates
from skep.identity.adapters.credentials import Credentials, write_identity
from skep.manager.server.adapters.authority import write_bootstrap_ca
from skep.runtime.env import RandomIds


class Identities:
    """The identities of one cluster, each in a subdirectory of `directory`."""

    def __init__(self, directory: Path, cluster_id: str = "c1") -> None:
        self.directory = directory
        self.cluster_id = ClusterId(cluster_id)
        self.authority = authority.create_authority(
            self.cluster_id, time.time_ns(), RandomIds(random.SystemRandom())
        )

    def make(self, role: Role, name: str, lifetime_s: float | None = None) -> Path:
        """Create an identity and return its directory."""
        directory = self.directory / f"{role.value}-{name}"
        key = certificates.new_key()
        write_identity(
            directory, self.issue(role, name, certificates.public_key(key), lifetime_s), key
        )
        return directory

    def issue(
        self, role: Role, name: str, public: bytes, lifetime_s: float | None = None
    ) -> IssuedIdentity:
        """Issue a certificate for a public key."""
        identity = Identity(cluster_id=self.cluster_id, role=role, name=name)
        return authority.issue(self.authority, public, identity, time.time_ns(), lifetime_s)

    def bootstrap_manager(self, name: str) -> Path:
        """Create the identity directory of one of the managers that bootstrap the cluster."""
        directory = self.make(Role.MANAGER, name)
        write_bootstrap_ca(directory, self.authority)
        return directory

    def credentials(self, role: Role, name: str, lifetime_s: float | None = None) -> Credentials:
        """Create an identity and return it as `Credentials`."""
        return Credentials(self.make(role, name, lifetime_s))
