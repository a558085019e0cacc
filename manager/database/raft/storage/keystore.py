"""A manager's data keys on disk, created at first startup and rotated when autolock changes.

The latest key encrypts new files, and older keys decrypt older files. With autolock, the keys are
encrypted with the cluster's unlock key. The file's checksum distinguishes corruption from a wrong
unlock key.
"""

from __future__ import annotations

import struct
import zlib

import msgspec

from skep.domain.messages.autolock import fingerprint, parse_unlock_key
from skep.errors import Fatal, Locked, Rejected
from skep.manager.database.raft.core.encryption import KEY_BYTES, SALT_BYTES, Cipher, WrongKey
from skep.manager.database.raft.core.model import REJOIN
from skep.runtime.env import Disk, Random

PATH = "raft/keys"
DIRECTORY = "raft"

FORMAT = 1
_ID_BITS = 64
_MAGIC = b"SKEPKEYS"
# Magic, format, checksum of the format and everything that follows.
_HEADER = struct.Struct("<8sII")


class WrongUnlockKey(Rejected):
    """The data keys are encrypted with a different unlock key."""


class KeyFileCorrupt(Fatal):
    """The data key file is corrupt or has an unsupported format."""


class DataKey(msgspec.Struct, frozen=True):
    """A secret from which file keys are derived, and its ID."""

    id: str
    secret: bytes

    def __repr__(self) -> str:
        """Return a representation that omits the secret."""
        return f"DataKey(id={self.id!r})"


class KeyRing(msgspec.Struct, frozen=True):
    """The data keys, latest first, and the secret that encrypts the manager's private key."""

    keys: tuple[DataKey, ...]
    identity_secret: bytes

    def __repr__(self) -> str:
        """Return a representation that omits the secrets."""
        return f"KeyRing({', '.join(key.id for key in self.keys)})"


class KeyFile(msgspec.Struct, frozen=True):
    """The contents of the key file.

    `ring` is an encoded KeyRing. `lock` is the fingerprint of the unlock key that encrypts it, or
    "" if it is not encrypted. `lock_version` is the version of that unlock key's database row.
    """

    ring: bytes
    lock: str = ""
    lock_version: int = 0
    salt: bytes = b""


class KeyStore:
    """The data keys of one manager. Call `unlock` if they are locked, then `open`."""

    def __init__(self, disk: Disk, rng: Random) -> None:
        self._disk = disk
        self._rng = rng
        self._file: KeyFile | None = None
        self._ring: KeyRing | None = None
        self._unlock_key = ""

    # ---------------------------------------------------------------------------------- opening

    @property
    def is_locked(self) -> bool:
        """Whether `unlock` must be called.

        The first access reads the key file, and can raise the same errors as `open`.
        """
        if self._file is None:
            self._file = self._read()
        return self._ring is None and bool(self.lock)

    async def open(self) -> None:
        """Load the keys, or generate the first key if there is no key file.

        Raises:
            Locked: The keys must be unlocked first.
            KeyFileCorrupt: The key file cannot be used.
            OSError: The key file cannot be read or written.
        """
        if self.is_locked:
            raise Locked(f"{self._disk.directory} is locked: unlock key {self.lock} is required")
        if self._file is None:
            ring = KeyRing((self._new_key(),), self._rng.randbytes(KEY_BYTES))
            await self._write(ring, "", 0)
        elif self._ring is None:
            self._ring = msgspec.msgpack.decode(self._file.ring, type=KeyRing)

    def unlock(self, unlock_key: str) -> None:
        """Decrypt the keys if they are locked.

        Raises:
            WrongUnlockKey: The keys were locked with a different unlock key.
            Rejected: The unlock key is malformed.
        """
        if not self.is_locked:
            return
        assert self._file is not None, "keys cannot be locked without a key file"
        cipher = Cipher(parse_unlock_key(unlock_key), self._file.salt, self._rng)
        try:
            data = cipher.decrypt(self._file.ring, self.lock.encode())
        except WrongKey:
            raise WrongUnlockKey(
                f"incorrect unlock key ({fingerprint(unlock_key)}): this manager is locked with "
                f"key {self.lock}; if it was down when the key was rotated, use the previous key"
            ) from None
        self._ring, self._unlock_key = msgspec.msgpack.decode(data, type=KeyRing), unlock_key

    def _read(self) -> KeyFile | None:
        data = self._disk.read(PATH)
        if data is None or self._disk.list(DIRECTORY) == (PATH.removeprefix(f"{DIRECTORY}/"),):
            # A key file with no other files encrypts nothing: the manager was partly removed, or
            # exited during its first startup. It must not block a fresh start.
            return None
        problem = ""
        if len(data) < _HEADER.size:
            problem = f"it is truncated. {REJOIN}"
        else:
            magic, file_format, checksum = _HEADER.unpack_from(data)
            if magic != _MAGIC or checksum != zlib.crc32(data[_HEADER.size :], file_format):
                problem = f"it is corrupt. {REJOIN}"
            elif file_format != FORMAT:
                problem = f"unsupported format {file_format}; this release supports format {FORMAT}"
        if problem:
            raise KeyFileCorrupt(f"cannot use {self._disk.directory}/{PATH}: {problem}")
        return msgspec.msgpack.decode(data[_HEADER.size :], type=KeyFile)

    # ------------------------------------------------------------------------------------- lock

    @property
    def lock(self) -> str:
        """The fingerprint of the unlock key that encrypts the keys, or "" if there is none."""
        return "" if self._file is None else self._file.lock

    @property
    def lock_version(self) -> int:
        """The version of the unlock key's database row."""
        return 0 if self._file is None else self._file.lock_version

    async def set_lock(self, unlock_key: str, version: int) -> None:
        """Encrypt the keys with `unlock_key`, or store them unencrypted if it is empty.

        New files get a new data key, because the previous one may have been stored in plaintext or
        be known to holders of the previous unlock key.

        Raises:
            OSError: The key file cannot be written.
        """
        ring = msgspec.structs.replace(
            self._open_ring, keys=(self._new_key(), *self._open_ring.keys)
        )
        await self._write(ring, unlock_key, version)

    async def drop_old(self) -> None:
        """Drop all keys but the latest. Every file must already be encrypted with that key."""
        if len(self._open_ring.keys) > 1:
            ring = msgspec.structs.replace(self._open_ring, keys=self._open_ring.keys[:1])
            await self._write(ring, self._unlock_key, self.lock_version)

    async def _write(self, ring: KeyRing, unlock_key: str, version: int) -> None:
        file = KeyFile(msgspec.msgpack.encode(ring), lock_version=version)
        if unlock_key:
            lock, salt = fingerprint(unlock_key), self._rng.randbytes(SALT_BYTES)
            cipher = Cipher(parse_unlock_key(unlock_key), salt, self._rng)
            encrypted = cipher.encrypt(file.ring, next(cipher.nonces()), lock.encode())
            file = KeyFile(encrypted, lock, version, salt)
        data = msgspec.msgpack.encode(file)
        await self._disk.replace(
            PATH, _HEADER.pack(_MAGIC, FORMAT, zlib.crc32(data, FORMAT)) + data
        )
        self._file, self._ring, self._unlock_key = file, ring, unlock_key

    def _new_key(self) -> DataKey:
        return DataKey(f"{self._rng.getrandbits(_ID_BITS):016x}", self._rng.randbytes(KEY_BYTES))

    # ---------------------------------------------------------------------------------- ciphers

    @property
    def _open_ring(self) -> KeyRing:
        assert self._ring is not None, "not open"
        return self._ring

    @property
    def latest_key_id(self) -> str:
        """The ID of the data key for new files."""
        return self._open_ring.keys[0].id

    @property
    def identity_secret(self) -> bytes:
        """The secret that encrypts the manager's private key while autolock is enabled."""
        return self._open_ring.identity_secret

    def new_cipher(self) -> tuple[str, bytes, Cipher]:
        """Return the key ID, salt, and cipher for a new file.

        The file must store the key ID and salt.
        """
        key, salt = self._open_ring.keys[0], self._rng.randbytes(SALT_BYTES)
        return key.id, salt, Cipher(key.secret, salt, self._rng)

    def cipher(self, key_id: str, salt: bytes) -> Cipher:
        """Return the cipher for a file's key ID and salt. Raises WrongKey if the key is unknown."""
        for key in self._open_ring.keys:
            if key.id == key_id:
                return Cipher(key.secret, salt, self._rng)
        raise WrongKey(
            f"it is encrypted with data key {key_id}, which is not in "
            f"{self._disk.directory}/{PATH}. {REJOIN}"
        )
