from __future__ import annotations

import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.client import backupfile
from skep.client.backupfile import BackupCorrupt, BackupWriter, WrongPassphrase, read_backup
from skep.domain.base import ClusterId, replace
from skep.domain.messages.managers import BackupChunk, BackupHeader

HEAD = BackupHeader(cluster_id=ClusterId("c1"), version=7, wall_ns=5, release="0.1.0")
PARTS = (
    BackupChunk(head=HEAD),
    BackupChunk(chunk=b"first rows"),
    BackupChunk(chunk=b"second rows"),
    BackupChunk(is_last=True),
)


@pytest.fixture(autouse=True)
def _cheap_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backupfile, "SCRYPT_COST", 2)


def write_backup(passphrase: str = "") -> bytes:
    writer = BackupWriter(passphrase=passphrase, salt=b"salt" if passphrase else b"")
    data = b"".join(map(writer.add, PARTS))
    assert writer.is_complete
    return data


def read_parts(data: bytes, passphrase: str = "") -> tuple[BackupChunk, ...]:
    return tuple(read_backup(io.BytesIO(data).read, lambda: passphrase))


@pytest.mark.parametrize("passphrase", ["", "a word"])
def test_backup_round_trips(passphrase: str) -> None:
    assert read_parts(write_backup(passphrase), passphrase) == PARTS


def test_encrypted_backup_hides_rows() -> None:
    assert b"rows" in write_backup()
    assert b"rows" not in write_backup("a word")


def test_wrong_passphrase_is_distinguished_from_corruption() -> None:
    data = write_backup("a word")
    with pytest.raises(WrongPassphrase):
        read_parts(data, "another")
    with pytest.raises(BackupCorrupt):
        read_parts(data[:-1], "a word")


@pytest.mark.parametrize("passphrase", ["", "a word"])
def test_truncated_file_is_rejected(passphrase: str) -> None:
    data = write_backup(passphrase)
    for size in range(len(data)):
        with pytest.raises(BackupCorrupt):
            read_parts(data[:size], passphrase)


@given(st.data())
def test_any_flipped_bit_is_detected(data: st.DataObject) -> None:
    backup = bytearray(write_backup())
    offset = data.draw(st.integers(0, len(backup) - 1))
    backup[offset] ^= 1 << data.draw(st.integers(0, 7))
    with pytest.raises(BackupCorrupt):
        read_parts(bytes(backup))


def test_trailing_data_is_rejected() -> None:
    with pytest.raises(BackupCorrupt, match="after the last block"):
        read_parts(write_backup() + b"x")


def test_encrypted_blocks_are_bound_to_their_header() -> None:
    # Anyone who can write the file can recompute its digests, but decryption still fails.
    writer = BackupWriter(passphrase="a word", salt=b"salt")
    head = writer.add(BackupChunk(head=replace(HEAD, version=8)))
    del writer
    original = write_backup("a word")
    forged = _with_new_digests(head, original)
    with pytest.raises(WrongPassphrase):
        read_parts(forged, "a word")


def _with_new_digests(head: bytes, backup: bytes) -> bytes:
    blocks = backupfile._BlockReader(io.BytesIO(backup[8:]).read)
    result, digest = head, head[-16:]
    blocks.next()
    for _ in PARTS[1:]:
        kind, content = blocks.next()
        header = backupfile._HEADER.pack(kind, len(content))
        digest = backupfile._digest(digest, header, content)
        result += header + content + digest
    return result


def test_unrelated_file_is_rejected() -> None:
    with pytest.raises(BackupCorrupt, match="not a backup"):
        read_parts(b"services:\n  web:\n    image: web\n")


def test_newer_format_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backupfile, "FORMAT", 2)
    newer = write_backup()
    monkeypatch.setattr(backupfile, "FORMAT", 1)
    with pytest.raises(BackupCorrupt, match="format 2"):
        read_parts(newer)
