from __future__ import annotations

import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.client import backupfile
from skep.client.backupfile import BackupCorrupt, BackupWriter, WrongPassphrase, read_backup
from skep.domain.base import ClusterId, replace
from skep.domain.messages.managers import BackupHead, BackupPart

HEAD = BackupHead(cluster_id=ClusterId("c1"), version=7, wall_ns=5, release="0.1.0")
PARTS = (
    BackupPart(head=HEAD),
    BackupPart(chunk=b"first rows"),
    BackupPart(chunk=b"second rows"),
    BackupPart(is_last=True),
)


@pytest.fixture(autouse=True)
def _cheap_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backupfile, "SCRYPT_COST", 2)


def written(passphrase: str = "") -> bytes:
    writer = BackupWriter(passphrase=passphrase, salt=b"salt" if passphrase else b"")
    data = b"".join(map(writer.add, PARTS))
    assert writer.is_complete
    return data


def parts(data: bytes, passphrase: str = "") -> tuple[BackupPart, ...]:
    return tuple(read_backup(io.BytesIO(data).read, lambda: passphrase))


@pytest.mark.parametrize("passphrase", ["", "a word"])
def test_what_is_written_can_be_read(passphrase: str) -> None:
    assert parts(written(passphrase), passphrase) == PARTS


def test_a_sealed_backup_shows_nothing_but_its_head() -> None:
    assert b"rows" in written()
    assert b"rows" not in written("a word")


def test_a_wrong_passphrase_is_told_from_damage() -> None:
    data = written("a word")
    with pytest.raises(WrongPassphrase):
        parts(data, "another")
    with pytest.raises(BackupCorrupt):
        parts(data[:-1], "a word")


@pytest.mark.parametrize("passphrase", ["", "a word"])
def test_wherever_it_was_cut_off_a_file_is_refused(passphrase: str) -> None:
    data = written(passphrase)
    for size in range(len(data)):
        with pytest.raises(BackupCorrupt):
            parts(data[:size], passphrase)


@given(st.data())
def test_a_flipped_bit_is_noticed_wherever_it_is(data: st.DataObject) -> None:
    whole = bytearray(written())
    place = data.draw(st.integers(0, len(whole) - 1))
    whole[place] ^= 1 << data.draw(st.integers(0, 7))
    with pytest.raises(BackupCorrupt):
        parts(bytes(whole))


def test_nothing_may_follow_the_end() -> None:
    with pytest.raises(BackupCorrupt, match="after the last block"):
        parts(written() + b"x")


def test_a_sealed_block_can_t_be_put_behind_another_head() -> None:
    # Whoever can write the file can make its digests anew; a seal holds all the same.
    other = BackupWriter(passphrase="a word", salt=b"salt")
    head = other.add(BackupPart(head=replace(HEAD, version=8)))
    del other
    sound = written("a word")
    forged = _with_new_digests(head, sound)
    with pytest.raises(WrongPassphrase):
        parts(forged, "a word")


def _with_new_digests(head: bytes, of: bytes) -> bytes:
    blocks = backupfile._BlockReader(io.BytesIO(of[8:]).read)
    result, digest = head, head[-16:]
    blocks.next()
    for _ in PARTS[1:]:
        kind, content = blocks.next()
        header = backupfile._HEADER.pack(kind, len(content))
        digest = backupfile._digest(digest, header, content)
        result += header + content + digest
    return result


def test_another_file_is_no_backup() -> None:
    with pytest.raises(BackupCorrupt, match="not a backup"):
        parts(b"services:\n  web:\n    image: web\n")


def test_a_newer_format_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backupfile, "FORMAT", 2)
    newer = written()
    monkeypatch.setattr(backupfile, "FORMAT", 1)
    with pytest.raises(BackupCorrupt, match="format 2"):
        parts(newer)
