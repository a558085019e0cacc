"""The identity directory: a process's certificate, private key and trusted roots.

    identity.json   the identity and the certificate's validity period
    key.pem         the private key, which never changes for an identity
    key.sock        serves the decrypted key while a manager is running; see `privatekey`
    cert.pem        the certificate
    renewal.pem     a certificate that is only valid for renewal (nodes only)
    ca.pem          the trusted root certificates

Each file is replaced atomically, one at a time. The key matches the certificate at every step.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from skep import portability
from skep.domain.base import Struct
from skep.domain.compatibility import EarlierRelease
from skep.domain.identity import Identity, IssuedIdentity
from skep.errors import Rejected
from skep.identity.adapters.privatekey import is_encrypted_key
from skep.identity.certificates import read_caller

if TYPE_CHECKING:
    from skep.runtime.env import Env

log = logging.getLogger(__name__)

# Every process on a machine picks up a renewed certificate or a new root within this time.
POLL_INTERVAL_S = 5.0
IDENTITY_FORMAT = 1


class IdentityMetadata(Struct, frozen=True, kw_only=True):
    """The content of identity.json. Times are Unix timestamps in nanoseconds."""

    format: int
    """Has no default, so that it is always written. Releases before 0.4.0 did not write it."""
    identity: Identity
    starts_at_ns: int
    expires_at_ns: int
    authority_serial: int = 1


class TlsMaterial(NamedTuple):
    """The private key, certificate chain and trusted roots for a TLS connection, all in PEM."""

    key: bytes
    chain: bytes
    roots: bytes


class Credentials:
    """The identity of a process, loaded from its identity directory.

    `version` increases with every reload. `tls_material` is safe to read from any thread.
    """

    def __init__(
        self, directory: Path, decrypt_key: Callable[[bytes], bytes] | None = None
    ) -> None:
        """Load the identity from a directory.

        Args:
            directory: The identity directory.
            decrypt_key: Decrypts the content of `key.pem`. Only managers pass it. Other processes
                request an encrypted key from the running manager.

        Raises:
            Rejected: The directory does not contain an identity.
            Locked: The key is encrypted and cannot be decrypted right now.
        """
        self.directory = directory
        self.version = 0
        self._decrypt_key = decrypt_key or self._request_key_if_encrypted
        self._extra_chain = b""
        self._file_stamps: tuple[object, ...] = ()
        self.metadata: IdentityMetadata
        self.tls_material: TlsMaterial
        self.refresh()

    @property
    def identity(self) -> Identity:
        """The identity that the certificate was issued to."""
        return self.metadata.identity

    def set_extra_chain(self, certificates: bytes) -> None:
        """Append these PEM certificates to the chain that is presented to peers."""
        if certificates != self._extra_chain:
            self._extra_chain = certificates
            self._file_stamps = ()
            self.refresh()

    def refresh(self) -> bool:
        """Reload the files if they have changed, and return whether they were reloaded.

        Raises:
            Rejected: A file is missing or unreadable.
        """
        stamps = tuple(
            _stamp(self.directory / name) for name in ("cert.pem", "ca.pem", "identity.json")
        )
        if stamps == self._file_stamps:
            return False
        self.metadata = read_identity_metadata(self.directory)
        key = self._decrypt_key(_read(self.directory / "key.pem"))
        chain = _read(self.directory / "cert.pem") + self._extra_chain
        self.tls_material = TlsMaterial(key, chain, _read(self.directory / "ca.pem"))
        self.version += 1
        self._file_stamps = stamps
        return True

    def _request_key_if_encrypted(self, pem: bytes) -> bytes:
        if not is_encrypted_key(pem):
            return pem
        # Imported lazily because few processes need it.
        from skep.identity.adapters.privatekey import request_key

        return request_key(self.directory)

    async def watch(self, env: Env, on_root_removed: Callable[[], None] = lambda: None) -> None:
        """Reload the files periodically until canceled.

        `on_root_removed` is called when a root is no longer trusted. At that point, connections
        that were authenticated with the removed root are still open.
        """
        while True:
            await env.clock.sleep(env.until_tick(POLL_INTERVAL_S))
            roots = self.tls_material.roots
            try:
                self.refresh()
            except Rejected as error:
                # Keep using the loaded credentials. The directory may become readable again.
                log.warning("identity=%s reload failed why=%s", self.directory, error)
            # A new root is appended after the old one.
            if roots not in self.tls_material.roots:
                on_root_removed()

    def for_renewal(self) -> FixedCredentials:
        """Return the renewal credentials, which a node uses to replace an expired certificate.

        Raises:
            Rejected: The renewal certificate is missing or invalid.
        """
        chain = _read(self.directory / "renewal.pem")
        return FixedCredentials(self.tls_material._replace(chain=chain))


class FixedCredentials:
    """Short-lived in-memory credentials, used for joining with a token and for renewal."""

    version = 1

    def __init__(self, tls_material: TlsMaterial) -> None:
        """Parse the certificate. Raise Rejected if it does not contain an identity."""
        self.tls_material = tls_material
        caller = read_caller(tls_material.chain)
        self.identity = caller.identity
        self.metadata = IdentityMetadata(
            format=IDENTITY_FORMAT,
            identity=caller.identity,
            starts_at_ns=0,
            expires_at_ns=caller.expires_at_ns,
        )


def check_identity_release(directory: Path) -> None:
    """Raise EarlierRelease if an incompatible release wrote the identity in this directory.

    Every daemon has an identity, so this check protects all of its state. Daemons run it before
    they write anything. A missing or corrupt identity is reported when it is loaded.
    """
    try:
        fields = msgspec.json.decode(_read(directory / "identity.json"), type=dict[str, object])
    except (Rejected, msgspec.DecodeError):
        return
    if "identity" in fields and "format" not in fields:
        raise EarlierRelease(f"{directory} was written by")


def read_identity_metadata(directory: Path) -> IdentityMetadata:
    """Read identity.json from a directory. Raise Rejected if it is missing or invalid."""
    try:
        return msgspec.json.decode(_read(directory / "identity.json"), type=IdentityMetadata)
    except msgspec.DecodeError as error:
        check_identity_release(directory)
        raise Rejected(f"{directory}/identity.json: {error}") from None


def write_identity(directory: Path, issued: IssuedIdentity, key: bytes | None = None) -> None:
    """Write an identity to its directory. Omit `key` on renewal to keep the existing key.

    Raises:
        Rejected: The identity's name is invalid. Nothing is written.
        OSError: A file cannot be written.
    """
    metadata = IdentityMetadata(
        format=IDENTITY_FORMAT,
        identity=issued.identity,
        starts_at_ns=issued.starts_at_ns,
        expires_at_ns=issued.expires_at_ns,
        authority_serial=issued.authority_serial,
    )
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if key is not None:
        replace_file(directory / "key.pem", key)
    # Write the roots first, because the new certificate may be signed by a new root.
    replace_file(directory / "ca.pem", issued.roots)
    if issued.renewal:
        replace_file(directory / "renewal.pem", issued.renewal)
    replace_file(directory / "cert.pem", issued.certificate)
    replace_file(
        directory / "identity.json", msgspec.json.format(msgspec.json.encode(metadata)) + b"\n"
    )


def replace_file(path: Path, data: bytes) -> None:
    """Atomically and durably replace a file, using owner-only permissions.

    When run as root, the new file gets the directory's owner. Raises OSError on failure.
    """
    temporary = path.with_name(f".{path.name}.new")
    # Root writes to directories that other users own, so never follow or reuse an existing file.
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(descriptor, "wb") as file:
        owner = os.stat(path.parent)
        if portability.get_user_id() == 0:
            os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    portability.replace(temporary, path)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        raise Rejected(f"{path} not found: this node has no identity yet") from None
    except OSError as error:
        raise Rejected(f"{path}: {error.strerror}") from None


def _stamp(path: Path) -> object:
    try:
        stat = path.stat()
    except OSError:
        return None
    return stat.st_mtime_ns, stat.st_ino, stat.st_size
