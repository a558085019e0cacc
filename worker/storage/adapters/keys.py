"""Manages the TLS key, certificate and trusted roots of GlusterFS.

GlusterFS reads these files for each new connection and keeps existing connections open, so rotating
a certificate or root does not interrupt any mount.

Other nodes can read any file that GlusterFS can access, so a sandboxed GlusterFS gets a dedicated
key that Skep does not accept for anything else. Without the sandbox, GlusterFS uses the node's key.
"""

from __future__ import annotations

import os
from pathlib import Path

from skep.domain.identity import IssuedIdentity
from skep.identity import certificates
from skep.identity.adapters.credentials import replace_file

# Roots are written first, because the new certificate may be signed by the latest root.
EXTENSIONS = ("ca", "key", "pem")
_END = b"-----END CERTIFICATE-----\n"


class GlusterKeys:
    """The keys of a confined GlusterFS, stored in `directory` and owned by user `uid`.

    `identity` is the node's identity directory. Methods block and raise OSError on failure.
    """

    def __init__(self, identity: Path, directory: Path, uid: int) -> None:
        self._identity = identity
        self._directory = directory
        self._uid = uid
        self._key = directory.with_name("key.pem")

    @property
    def exist(self) -> bool:
        """Whether GlusterFS has a key and a certificate."""
        return (self._directory / "glusterfs.pem").exists()

    def key_to_certify(self) -> bytes:
        """Return the public key (PEM) if it needs a new certificate, or b"" otherwise."""
        has_roots = _read(self._directory / "glusterfs.ca") == _read(self._identity / "ca.pem")
        if self.exist and has_roots:
            return b""
        if not self._key.exists():
            replace_file(self._key, certificates.new_key())
        return certificates.public_key(self._key.read_bytes())

    def accept(self, issued: IssuedIdentity) -> None:
        """Install the certificate issued by the managers."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        os.chown(self._directory, self._uid, self._uid)
        # Write the roots first, with an extra newline that the last step removes, so that an
        # interrupted update is detected.
        roots = self._directory / "glusterfs.ca"
        replace_file(roots, issued.roots + b"\n")
        replace_file(self._directory / "glusterfs.key", self._key.read_bytes())
        replace_file(self._directory / "glusterfs.pem", issued.storage)
        replace_file(roots, issued.roots)


def _read(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""


def write_keys(identity: Path, directory: Path) -> None:
    """Copy the node's key and certificates from `identity` to `directory`.

    Raises OSError on failure.
    """
    contents = (
        (identity / "ca.pem").read_bytes(),
        (identity / "key.pem").read_bytes(),
        _certificate_chain(identity),
    )
    for extension, data in zip(EXTENSIONS, contents, strict=True):
        path = directory / f"glusterfs.{extension}"
        if not path.exists() or path.read_bytes() != data:
            replace_file(path, data)


def remove_keys(identity: Path, directory: Path) -> bool:
    """Delete the files that `write_keys` copied, and return whether there were any.

    Raises OSError on failure.
    """
    node_key, copied_key = identity / "key.pem", directory / "glusterfs.key"
    if (
        not node_key.exists()
        or not copied_key.exists()
        or node_key.read_bytes() != copied_key.read_bytes()
    ):
        return False
    for extension in EXTENSIONS:
        (directory / f"glusterfs.{extension}").unlink(missing_ok=True)
    return True


def _certificate_chain(identity: Path) -> bytes:
    """Return the node's long-lived certificate chain for GlusterFS.

    The certificate expires together with the root, so GlusterFS needs no renewals. During a root
    rotation, the chain includes the intermediates from cert.pem, for nodes that trust only the old
    root.
    """
    _, _, intermediates = (identity / "cert.pem").read_bytes().partition(_END)
    return (identity / "renewal.pem").read_bytes() + intermediates
