"""The keys and certificates of GlusterFS: its own, and those it trusts.

It reads these files for each new connection, and keeps the connections that it has: another
certificate or another root interrupts no mount.

Other nodes can read what a confined GlusterFS can, so it has a key of its own, which Skep accepts
for nothing. An unconfined one has the node's.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from skep.domain.identity import IssuedIdentity
from skep.identity import certificates
from skep.identity.adapters.credentials import replace_file

# Roots first: what is presented next may be signed by the newest one.
ENDINGS = ("ca", "key", "pem")
_END = b"-----END CERTIFICATE-----\n"
# How often managers of release 0.2.0 are asked again.
RETRY_S = 60.0


class OwnKeys:
    """The keys of a confined GlusterFS in `directory`, which belongs to the user `uid`. `identity`
    is the node's directory. Methods block and raise OSError."""

    def __init__(self, identity: Path, directory: Path, uid: int) -> None:
        self._identity = identity
        self._directory = directory
        self._uid = uid
        self._key = directory.with_name("key.pem")
        self._retry_at = 0.0

    @property
    def exist(self) -> bool:
        """Whether GlusterFS has a key and a certificate."""
        return (self._directory / "glusterfs.pem").exists()

    @property
    def are_nodes(self) -> bool:
        """Whether it has the node's key, because the managers could not certify its own."""
        return _read(self._directory / "glusterfs.key") == _read(self._identity / "key.pem")

    def key_to_certify(self) -> bytes:
        """Return the public key (PEM) if it needs a certificate now, or else b""."""
        has_roots = _read(self._directory / "glusterfs.ca") == _read(self._identity / "ca.pem")
        if self.exist and has_roots and not (self.are_nodes and time.monotonic() > self._retry_at):
            return b""
        if not self._key.exists():
            replace_file(self._key, certificates.new_key())
        return certificates.public_key(self._key.read_bytes())

    def accept(self, issued: IssuedIdentity) -> None:
        """Install the managers' response. Those of release 0.2.0 send no certificate."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        os.chown(self._directory, self._uid, self._uid)
        if not issued.storage:
            self._retry_at = time.monotonic() + RETRY_S
            write_keys(self._identity, self._directory)
            return
        # Roots first, but not identical to the node's until the end: an interruption is noticed.
        roots = self._directory / "glusterfs.ca"
        replace_file(roots, issued.roots + b"\n")
        replace_file(self._directory / "glusterfs.key", self._key.read_bytes())
        replace_file(self._directory / "glusterfs.pem", issued.storage)
        replace_file(roots, issued.roots)


def _read(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""


def write_keys(identity: Path, folder: Path) -> None:
    """Take what the node has in its `identity` folder. Raises OSError."""
    contents = (
        (identity / "ca.pem").read_bytes(),
        (identity / "key.pem").read_bytes(),
        _presented(identity),
    )
    for ending, data in zip(ENDINGS, contents, strict=True):
        path = folder / f"glusterfs.{ending}"
        if not path.exists() or path.read_bytes() != data:
            replace_file(path, data)


def remove_keys(identity: Path, folder: Path) -> bool:
    """Delete what was taken from there; whether there was anything. Raises OSError."""
    own, taken = identity / "key.pem", folder / "glusterfs.key"
    if not own.exists() or not taken.exists() or own.read_bytes() != taken.read_bytes():
        return False
    for ending in ENDINGS:
        (folder / f"glusterfs.{ending}").unlink(missing_ok=True)
    return True


def _presented(identity: Path) -> bytes:
    """The certificate that lives as long as the root, so that GlusterFS doesn't depend on renewals.
    While roots are exchanged, the other one has beside it what nodes need that trust only the
    older root."""
    _, _, beside = (identity / "cert.pem").read_bytes().partition(_END)
    return (identity / "renewal.pem").read_bytes() + beside
