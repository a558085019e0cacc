"""An identity folder, as a process uses it: what it presents, and whom it trusts.

    identity.json   whose it is, and from when to when its certificate is valid
    key.pem         the private key; the same for as long as the identity lives
    key.sock        sends the decrypted key while a manager runs, see `privatekey`
    cert.pem        the certificate
    renewal.pem     the certificate that is good for renewing alone (nodes)
    ca.pem          the roots that are trusted

Files are replaced one by one, each as a whole. In whatever state a reader finds them, the key fits.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from skep.domain.base import Struct
from skep.domain.identity import Identity, IssuedIdentity
from skep.errors import Rejected
from skep.identity.adapters.privatekey import is_encrypted_key
from skep.identity.certificates import read_caller

if TYPE_CHECKING:
    from skep.runtime.env import Env

log = logging.getLogger(__name__)

# A renewed certificate, or a new root, is in use everywhere on a machine after this time at most.
LOOK_PERIOD_S = 5.0


class IdentityNote(Struct, frozen=True, kw_only=True):
    """identity.json. The times are wall times in nanoseconds."""

    identity: Identity
    begins_ns: int
    expires_ns: int
    authority_serial: int = 1


class Presented(NamedTuple):
    """The keys and certificates of one TLS connection, all PEM: the private key, the own
    certificate with what is shown beside it, and the trusted roots."""

    key: bytes
    chain: bytes
    roots: bytes


class Credentials:
    """The identity of one process. `version` grows with each change; `present` can be read from any
    thread."""

    def __init__(self, folder: Path, open_key: Callable[[bytes], bytes] | None = None) -> None:
        """Read a folder. `open_key` decrypts the content of `key.pem` for a manager; other programs
        get an encrypted key from the running manager. Raises Rejected where there is no identity,
        and Locked if its key can't be decrypted now."""
        self.folder = folder
        self.version = 0
        self._open_key = open_key or self._requested_key
        self._beside = b""
        self._seen: tuple[object, ...] = ()
        self.note: IdentityNote
        self.present: Presented
        self.refresh()

    @property
    def identity(self) -> Identity:
        """Whose it is."""
        return self.note.identity

    def show_beside(self, certificates: bytes) -> None:
        """Put these (PEM) behind the own certificate in the chain that others are shown."""
        if certificates != self._beside:
            self._beside = certificates
            self._seen = ()
            self.refresh()

    def refresh(self) -> bool:
        """Take what has changed in the folder; whether anything had. Raises Rejected."""
        seen = tuple(_stamp(self.folder / name) for name in ("cert.pem", "ca.pem", "identity.json"))
        if seen == self._seen:
            return False
        self.note = read_note(self.folder)
        key = self._open_key(_read(self.folder / "key.pem"))
        chain = _read(self.folder / "cert.pem") + self._beside
        self.present = Presented(key, chain, _read(self.folder / "ca.pem"))
        self.version += 1
        self._seen = seen
        return True

    def _requested_key(self, pem: bytes) -> bytes:
        if not is_encrypted_key(pem):
            return pem
        # Hardly any program needs this.
        from skep.identity.adapters.privatekey import request_key

        return request_key(self.folder)

    async def follow(self, env: Env, root_dropped: Callable[[], None] = lambda: None) -> None:
        """Refresh for as long as the process runs. `root_dropped` is called when a root is no
        longer trusted: connections to others that only it has signed for are still open."""
        while True:
            await env.clock.sleep(env.until_tick(LOOK_PERIOD_S))
            roots = self.present.roots
            try:
                self.refresh()
            except Rejected as error:
                # What was read before is still good; the folder may be again.
                log.warning("identity=%s not read again why=%s", self.folder, error)
            # A new root comes behind the old one.
            if roots not in self.present.roots:
                root_dropped()

    def for_renewal(self) -> FixedCredentials:
        """The credentials of a node whose own certificate has expired. Raises Rejected."""
        chain = _read(self.folder / "renewal.pem")
        return FixedCredentials(self.present._replace(chain=chain))


class FixedCredentials:
    """An identity for a call or two, which comes from no folder: a join token's, or that for
    renewing."""

    version = 1

    def __init__(self, present: Presented) -> None:
        """Raises Rejected for a certificate that names no identity."""
        self.present = present
        caller = read_caller(present.chain)
        self.identity = caller.identity
        self.note = IdentityNote(
            identity=caller.identity, begins_ns=0, expires_ns=caller.expires_ns
        )


def read_note(folder: Path) -> IdentityNote:
    """Whose identity a folder holds. Raises Rejected."""
    try:
        return msgspec.json.decode(_read(folder / "identity.json"), type=IdentityNote)
    except msgspec.DecodeError as error:
        raise Rejected(f"{folder}/identity.json: {error}") from None


def write_identity(folder: Path, issued: IssuedIdentity, key: bytes | None = None) -> None:
    """Put an identity into its folder; a renewed one keeps its key. Raises OSError, and Rejected,
    which changes nothing, for one without a valid name."""
    note = IdentityNote(
        identity=issued.identity,
        begins_ns=issued.begins_ns,
        expires_ns=issued.expires_ns,
        authority_serial=issued.authority_serial,
    )
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if key is not None:
        replace_file(folder / "key.pem", key)
    # Roots first: what is presented next may be signed by the newest one.
    replace_file(folder / "ca.pem", issued.roots)
    if issued.renewal:
        replace_file(folder / "renewal.pem", issued.renewal)
    replace_file(folder / "cert.pem", issued.certificate)
    replace_file(folder / "identity.json", msgspec.json.format(msgspec.json.encode(note)) + b"\n")


def replace_file(path: Path, data: bytes) -> None:
    """Replace a file as a whole, durably, readable by its owner alone. The new one belongs to whom
    the folder belongs to. Raises OSError."""
    temporary = path.with_name(f".{path.name}.new")
    # Root writes into folders of others: what they have put there is neither followed nor used.
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with open(descriptor, "wb") as file:
        owner = os.stat(path.parent)
        if os.geteuid() == 0:
            os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, path)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        raise Rejected(f"{path} is missing: this node has no identity yet") from None
    except OSError as error:
        raise Rejected(f"{path}: {error.strerror}") from None


def _stamp(path: Path) -> object:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_ino, found.st_size
