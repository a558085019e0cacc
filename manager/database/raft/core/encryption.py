"""Encryption of a manager's files with AES-256-GCM, using a separate key for each file.

A file's key is derived with HKDF-SHA256 from the manager's data key and a random salt at the start
of the file. Each batch starts with a random nonce and increments it. No counter is carried between
batches, so a nonce is never reused after a crash, or when a disk or running virtual machine is
cloned and both copies continue.
"""

from __future__ import annotations

import itertools
import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import Any

from skep.errors import Fatal
from skep.manager.database.raft.core.snapshot import corrupt
from skep.runtime.env import Random, Reader

KEY_BYTES = 32
SALT_BYTES = 32
NONCE_BYTES = 12
TAG_BYTES = 16
OVERHEAD_BYTES = NONCE_BYTES + TAG_BYTES
"""The number of bytes that encryption adds to a record."""

_PURPOSE = b"skep manager file"
_NONCES = 1 << (8 * NONCE_BYTES)


class WrongKey(Fatal):
    """The data was encrypted with a different key, or has been tampered with."""


class Cipher:
    """The cipher for the records of one file. `rng` must be the system's secure random source."""

    def __init__(self, secret: bytes, salt: bytes, rng: Random) -> None:
        assert (len(secret), len(salt)) == (KEY_BYTES, SALT_BYTES)
        # Imported lazily, because the CLI imports this module but rarely encrypts.
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        key = HKDF(algorithm=SHA256(), length=KEY_BYTES, salt=salt, info=_PURPOSE).derive(secret)
        self._aead: Any = AESGCM(key)
        self._rng = rng

    def nonces(self) -> Iterator[bytes]:
        """Return the nonces for one batch.

        The first nonce is drawn immediately. In the disk thread, drawing it would release the GIL
        and then wait for the event loop to give it back.
        """
        first = self._rng.getrandbits(8 * NONCE_BYTES)
        return (
            (number % _NONCES).to_bytes(NONCE_BYTES, "big") for number in itertools.count(first)
        )

    def encrypt(self, data: bytes, nonce: bytes, position: bytes) -> bytes:
        """Encrypt data for a given file position. Decryption requires the same `position`."""
        sealed: bytes = self._aead.encrypt(nonce, data, position)
        return nonce + sealed

    def decrypt(self, data: bytes, position: bytes) -> bytes:
        """Decrypt the output of `encrypt`. Raises WrongKey if authentication fails."""
        from cryptography.exceptions import InvalidTag

        if len(data) < OVERHEAD_BYTES:
            raise WrongKey("the ciphertext is too short")
        try:
            plain: bytes = self._aead.decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], position)
        except InvalidTag:
            raise WrongKey("it was encrypted with a different key") from None
        return plain


# An encrypted snapshot file consists of blocks, so that any part can be read independently.
#
#     SKEPENC1, data key ID (16), salt (32), checksum of these (4), then blocks of 64 KiB
#
# Each block is authenticated with its number. The content itself must reveal a missing last block.

BLOCK_BYTES = 64 * 1024
_ENCRYPTED_BYTES = BLOCK_BYTES + OVERHEAD_BYTES

_MAGIC = b"SKEPENC1"
_HEADER = struct.Struct(f"<8s16s{SALT_BYTES}s")
_CHECKSUM = struct.Struct("<I")
HEADER_BYTES = _HEADER.size + _CHECKSUM.size
_NUMBER = struct.Struct("<Q")


def parse_header(data: bytes) -> tuple[str, bytes]:
    """Return the data key ID and salt. Raises SnapshotCorrupt on a checksum mismatch."""
    header = data[: _HEADER.size]
    if data[_HEADER.size : HEADER_BYTES] != _CHECKSUM.pack(zlib.crc32(header)):
        raise corrupt("checksum mismatch")
    _, key, salt = _HEADER.unpack(header)
    return key.decode(), salt


def encrypt_file(parts: Iterable[bytes], key: str, salt: bytes, cipher: Cipher) -> Iterator[bytes]:
    """Yield the header and the encrypted blocks of a file with the content `parts`."""
    header = _HEADER.pack(_MAGIC, key.encode(), salt)
    yield header + _CHECKSUM.pack(zlib.crc32(header))
    nonces = cipher.nonces()
    for number, block in enumerate(_split_into_blocks(parts)):
        yield cipher.encrypt(block, next(nonces), _NUMBER.pack(number))


def _split_into_blocks(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Regroup bytes into blocks of BLOCK_BYTES. The last block may be shorter."""
    buffer = bytearray()
    for part in parts:
        buffer += part
        offset = 0
        while len(buffer) - offset >= BLOCK_BYTES:
            yield bytes(buffer[offset : offset + BLOCK_BYTES])
            offset += BLOCK_BYTES
        del buffer[:offset]
    if buffer:
        yield bytes(buffer)


class DecryptingReader:
    """A reader that decrypts a file and owns the underlying reader.

    Reads raise SnapshotCorrupt if a block fails authentication.
    """

    def __init__(self, reader: Reader, key: str, cipher: Cipher) -> None:
        self.key = key
        """The ID of the data key that the file was encrypted with."""
        self._reader = reader
        self._cipher = cipher

    def size(self) -> int:
        blocks, remainder = divmod(self._reader.size() - HEADER_BYTES, _ENCRYPTED_BYTES)
        return blocks * BLOCK_BYTES + max(0, remainder - OVERHEAD_BYTES)

    async def read(self, offset: int, size: int) -> bytes:
        first, skipped = divmod(offset, BLOCK_BYTES)
        count = -(-(skipped + size) // BLOCK_BYTES)
        start = HEADER_BYTES + first * _ENCRYPTED_BYTES
        data = await self._reader.read(start, count * _ENCRYPTED_BYTES)
        try:
            blocks = [
                self._cipher.decrypt(
                    data[position : position + _ENCRYPTED_BYTES], _NUMBER.pack(number)
                )
                for number, position in enumerate(
                    range(0, len(data), _ENCRYPTED_BYTES), start=first
                )
            ]
        except WrongKey:
            # The file header names the key, so the data must be corrupt.
            raise corrupt("a block failed authentication") from None
        return b"".join(blocks)[skipped : skipped + size]

    def close(self) -> None:
        self._reader.close()
