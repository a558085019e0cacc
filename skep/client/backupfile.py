"""The backup file format: a sequence of blocks with chained checksums.

    SKEPBAK1, then blocks: kind (1 byte), length (4 bytes), content, digest (16 bytes)

Each digest covers the previous digest, which detects modified, missing, duplicated and reordered
blocks. A truncated file is missing its final block. With a passphrase, every block except the first
is encrypted with ChaCha20-Poly1305, using a key derived with scrypt. Digests cover the ciphertext,
so corruption can be distinguished from a wrong passphrase.
"""

from __future__ import annotations

import enum
import hashlib
import struct
from collections.abc import Callable, Iterator
from typing import Annotated

import msgspec

from skep.domain.base import Struct
from skep.domain.compatibility import EarlierRelease
from skep.domain.messages.managers import BackupChunk, BackupHeader
from skep.errors import Rejected

FORMAT = 2
OLDEST_FORMAT = 2
# Follows OWASP's recommendation for scrypt: each guess costs 32 MiB and about 0.1 s.
SCRYPT_COST = 1 << 15
# Memory that scrypt uses per unit of cost, and its fixed overhead in the same units.
_SCRYPT_BYTES = 1024
_SCRYPT_OVERHEAD = 1024

_MAGIC = b"SKEPBAK1"
_HEADER = struct.Struct(">BI")
_DIGEST_BYTES = 16
# A chunk is either tens of KiB or a single object, and no object can exceed this size.
_CONTENT_LIMIT_BYTES = 4 * 1024 * 1024


class _Kind(enum.IntEnum):
    HEAD = 1
    PIECE = 2
    END = 3


class _Format(Struct, frozen=True, kw_only=True):
    """The part of the first block that is the same in every format."""

    format: int


class _FileHead(Struct, frozen=True, kw_only=True):
    """The first block. `salt` is empty in an unencrypted file."""

    format: int
    header: BackupHeader
    salt: bytes = b""
    scrypt_cost: Annotated[int, msgspec.Meta(gt=1, le=1 << 20)]


class BackupCorrupt(Rejected):
    """The file is corrupt or is not a backup."""


class WrongPassphrase(Rejected):
    """The backup was encrypted with a different passphrase."""


class _BlockCipher:
    """Encrypts the blocks of one file, binding each to its position and to the file header."""

    def __init__(self, passphrase: str, head: _FileHead, head_digest: bytes) -> None:
        # Imported lazily to keep CLI startup fast; few backups are encrypted.
        from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

        key = hashlib.scrypt(
            passphrase.encode(),
            salt=head.salt,
            n=head.scrypt_cost,
            r=8,
            p=1,
            maxmem=_SCRYPT_BYTES * (head.scrypt_cost + _SCRYPT_OVERHEAD),
            dklen=32,
        )
        self._cipher = ChaCha20Poly1305(key)
        self._head_digest = head_digest

    def encrypt(self, kind: _Kind, number: int, content: bytes) -> bytes:
        """Encrypt the content of block `number`."""
        return self._cipher.encrypt(*self._aead_arguments(kind, number, content))

    def decrypt(self, kind: _Kind, number: int, ciphertext: bytes) -> bytes:
        """Decrypt block `number`. Raises WrongPassphrase if authentication fails."""
        from cryptography.exceptions import InvalidTag

        try:
            return self._cipher.decrypt(*self._aead_arguments(kind, number, ciphertext))
        except InvalidTag:
            raise WrongPassphrase("incorrect passphrase") from None

    def _aead_arguments(self, kind: _Kind, number: int, data: bytes) -> tuple[bytes, bytes, bytes]:
        """Return the nonce, the data, and the associated data for a block.

        The block number is a safe nonce because each file has a different key.
        """
        return number.to_bytes(12, "big"), data, bytes((kind,)) + self._head_digest


class BackupWriter:
    """Encodes the parts of a backup as a backup file.

    If `passphrase` is set, the file is encrypted and `salt` must be random and unique.
    """

    def __init__(self, *, passphrase: str = "", salt: bytes = b"") -> None:
        assert bool(passphrase) == bool(salt), "passphrase and salt must be set together"
        self.is_complete = False
        """Whether the last part has been added."""
        self._passphrase = passphrase
        self._salt = salt
        self._cipher: _BlockCipher | None = None
        self._digest = b""
        self._blocks = 0

    def add(self, part: BackupChunk) -> bytes:
        """Encode the next part and return the bytes to append to the file."""
        if part.head is not None:
            head = _FileHead(
                format=FORMAT, header=part.head, salt=self._salt, scrypt_cost=SCRYPT_COST
            )
            data = _MAGIC + self._encode_block(_Kind.HEAD, msgspec.msgpack.encode(head))
            if self._passphrase:
                self._cipher = _BlockCipher(self._passphrase, head, self._digest)
            return data
        self.is_complete = part.is_last
        return self._encode_block(_Kind.END if part.is_last else _Kind.PIECE, part.chunk)

    def _encode_block(self, kind: _Kind, content: bytes) -> bytes:
        if self._cipher is not None:
            content = self._cipher.encrypt(kind, self._blocks, content)
        header = _HEADER.pack(kind, len(content))
        self._digest = _digest(self._digest, header, content)
        self._blocks += 1
        return header + content + self._digest


def read_backup(
    read: Callable[[int], bytes], passphrase: Callable[[], str]
) -> Iterator[BackupChunk]:
    """Yield the parts of a backup file.

    The last part is yielded only after the entire file has been verified.

    Args:
        read: The file's `read` method.
        passphrase: Called to get the passphrase if the file is encrypted.

    Raises:
        BackupCorrupt: The file is corrupt, is not a backup, or has an unsupported format.
        EarlierRelease: An incompatible release wrote the file.
        WrongPassphrase: The passphrase is incorrect.
        OSError: The file cannot be read.
    """
    if read(len(_MAGIC)) != _MAGIC:
        raise BackupCorrupt("not a backup file, or created by an unsupported version of Skep")
    blocks = _BlockReader(read)
    kind, content = blocks.next()
    if kind is not _Kind.HEAD:
        raise BackupCorrupt("corrupt backup: missing header")
    try:
        if msgspec.msgpack.decode(content, type=_Format).format < OLDEST_FORMAT:
            raise EarlierRelease("the cluster backup was written by")
        head = msgspec.msgpack.decode(content, type=_FileHead)
    except msgspec.DecodeError as error:
        raise BackupCorrupt(f"invalid backup header: {error}") from None
    if head.format > FORMAT:
        raise BackupCorrupt(
            f"unsupported backup format {head.format} (this version reads format {FORMAT}); use a "
            "newer version of Skep"
        )
    yield BackupChunk(head=head.header)
    cipher = _BlockCipher(passphrase(), head, blocks.digest) if head.salt else None
    while kind is not _Kind.END:
        number = blocks.count
        kind, content = blocks.next()
        if cipher is not None:
            content = cipher.decrypt(kind, number, content)
        if kind is _Kind.PIECE:
            yield BackupChunk(chunk=content)
    if read(1):
        raise BackupCorrupt("corrupt backup: unexpected data after the last block")
    yield BackupChunk(is_last=True)


class _BlockReader:
    """Reads the blocks of a file."""

    def __init__(self, read: Callable[[int], bytes]) -> None:
        self.digest = b""
        self.count = 0
        self._read = read
        self._offset = len(_MAGIC)

    def next(self) -> tuple[_Kind, bytes]:
        """Read and verify the next block. Raises BackupCorrupt if it is invalid."""
        header = self._read_exactly(_HEADER.size)
        number, length = _HEADER.unpack(header)
        if length > _CONTENT_LIMIT_BYTES or not _Kind.HEAD <= number <= _Kind.END:
            raise BackupCorrupt(f"corrupt backup: invalid block header at byte {self._offset}")
        content = self._read_exactly(length)
        self.digest = _digest(self.digest, header, content)
        if self._read_exactly(_DIGEST_BYTES) != self.digest:
            raise BackupCorrupt(
                f"corrupt backup: checksum mismatch in the block at byte {self._offset}"
            )
        self._offset += _HEADER.size + length + _DIGEST_BYTES
        self.count += 1
        return _Kind(number), content

    def _read_exactly(self, size: int) -> bytes:
        data = self._read(size)
        if len(data) != size:
            raise BackupCorrupt(f"truncated backup: incomplete block at byte {self._offset}")
        return data


def _digest(previous: bytes, header: bytes, content: bytes) -> bytes:
    hasher = hashlib.blake2b(previous, digest_size=_DIGEST_BYTES)
    hasher.update(header)
    hasher.update(content)
    return hasher.digest()
