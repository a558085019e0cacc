"""A manager's files contain no plaintext secrets, and no nonce is reused with the same key."""

from __future__ import annotations

import asyncio
import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.messages.autolock import format_unlock_key
from skep.errors import Locked, Rejected
from skep.manager.database.raft.core import encryption, records, snapshot
from skep.manager.database.raft.core.encryption import NONCE_BYTES, Cipher, WrongKey
from skep.manager.database.raft.core.log import Base, LogEntry
from skep.manager.database.raft.storage.journal import DIRECTORY, LABEL
from skep.manager.database.raft.storage.keystore import (
    PATH,
    KeyFileCorrupt,
    KeyStore,
    WrongUnlockKey,
)
from skep.manager.database.raft.storage.snapshot_store import PATH as SNAPSHOT
from tests.support.members import members
from tests.unit.manager.database.raft.journals import JournalHarness, open_node
from tests.unit.manager.database.raft.support import MemoryReader, SlowDisk, settle

PLAIN = b"a secret that must not be readable"
OLD, NEW = (format_unlock_key(bytes((number,)) * 32) for number in (1, 2))


class LeakChecker:
    """A checker for plaintext and nonce reuse across successive states of a journal's files."""

    def __init__(self) -> None:
        self._seen: dict[tuple[bytes, bytes], bytes] = {}

    def check(self, files: dict[str, bytes]) -> None:
        """Raise AssertionError if a secret is readable or two records share a nonce."""
        for path, data in files.items():
            assert PLAIN not in data, f"{path} is readable"
            if path.startswith(DIRECTORY):
                self._check_segment(data)

    def _check_segment(self, data: bytes) -> None:
        offset, salt = 0, b""
        while record := records._record_at(data, offset):
            body, _, end = record
            if offset == 0:
                salt = msgspec.msgpack.decode(body, type=records.Opened).salt
            else:
                nonce = body[:NONCE_BYTES]
                assert self._seen.setdefault((salt, nonce), body) == body, "a nonce is used twice"
            offset = end


async def simulate_crashes(checker: LeakChecker, runs: list[tuple[int, int, bool]]) -> None:
    """Run a node repeatedly.

    Each run writes some entries and loses the tail of its last segment. The next run may start from
    a copy of the disk from an earlier run.
    """
    disk = SlowDisk()
    copy: dict[str, bytes] = {}
    for writes, lost, is_copied in runs:
        disk.gate = asyncio.Semaphore(1_000)
        harness = await JournalHarness(disk, 2_000).open()
        initial_sizes = {path: len(data) for path, data in disk.files.items()}
        checker.check(disk.files)
        for _ in range(writes):
            index = harness.journal.log.last_index + 1
            harness.journal.add(LogEntry(PLAIN + b"%d" % index, index, 1))
            harness.journal.kick()
            await settle()
            checker.check(disk.files)
            initial_sizes = {path: len(data) for path, data in disk.files.items()} | initial_sizes
        assert harness.writer is not None
        harness.writer.cancel()
        copy = copy or dict(disk.files)
        latest = max(path for path in disk.files if path.startswith(DIRECTORY))
        data = disk.files[latest]
        if len(data) > initial_sizes[latest]:
            disk.files[latest] = data[: data.rindex(b"\xf5SKj") + lost]
        disk = SlowDisk(copy if is_copied else disk.files)


RUNS = st.lists(st.tuples(st.integers(0, 12), st.integers(0, 30), st.booleans()), max_size=6)


@pytest.mark.slow
@given(RUNS)
def test_nothing_is_readable_and_no_nonce_is_used_twice(runs: list[tuple[int, int, bool]]) -> None:
    asyncio.run(simulate_crashes(LeakChecker(), runs))


@pytest.mark.parametrize("fault", ["readable", "used twice"])
def test_checker_detects_plaintext_and_nonce_reuse(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Disable encryption, or repeat the same nonces and salts after each start."""
    if fault == "readable":
        monkeypatch.setattr(Cipher, "encrypt", lambda _self, data, nonce, _place: nonce + data)
    else:
        monkeypatch.setattr(KeyStore, "new_cipher", new_cipher_with_fixed_salt)
        monkeypatch.setattr(Cipher, "nonces", lambda _: (n.to_bytes(12, "big") for n in range(99)))
    with pytest.raises(AssertionError, match=fault):
        asyncio.run(simulate_crashes(LeakChecker(), [(3, 0, False), (3, 0, True), (3, 0, False)]))


def new_cipher_with_fixed_salt(keys: KeyStore) -> tuple[str, bytes, Cipher]:
    salt, key = bytes(32), keys._open_ring.keys[0]
    return key.id, salt, Cipher(key.secret, salt, random.Random())


# ------------------------------------------------------------------------------------ upgrade


def unencrypted_files() -> dict[str, bytes]:
    """Return three segments and a snapshot, as written by a release without encryption."""
    owner = records.Opened(2, "c", 7, "its id")
    initial_members = members(7)

    def segment(first: int, base: Base) -> bytes:
        bodies = [records.HardState(3, 7), records.reset(base)]
        entries = [records.Appended(index, 3, PLAIN) for index in range(first, first + 3)]
        return records.encode_segment(owner, map(records.encode_body, [*bodies, *entries]))

    starts = Base(1, 0, initial_members), Base(4, 3, initial_members), Base(7, 3, initial_members)
    files = {
        f"{DIRECTORY}/{number:016d}": segment(base.index + 1, base)
        for number, base in enumerate(starts, start=1)
    }
    files[LABEL] = records.label(records.Opened(2, "c", 7))
    files[SNAPSHOT] = b"".join(snapshot.encode(Base(4, 3, initial_members), [PLAIN]))
    return files


# --------------------------------------------------------------------------------------- keys


async def open_keys(disk: SlowDisk) -> KeyStore:
    keys = KeyStore(disk, random.Random())
    await keys.open()
    return keys


def test_locked_keys_are_encrypted_and_need_the_unlock_key() -> None:
    async def body() -> None:
        disk = SlowDisk()
        journal, _ = await open_node(disk)
        keys = journal._keys
        secret = keys.identity_secret
        assert secret in disk.files[PATH]
        await keys.set_lock(OLD, 5)
        await keys.set_lock(NEW, 6)
        assert secret not in disk.files[PATH]
        locked = KeyStore(disk, random.Random())
        with pytest.raises(Locked, match=keys.lock):
            await locked.open()
        with pytest.raises(WrongUnlockKey, match=r"down when the key was rotated"):
            locked.unlock(OLD)
        with pytest.raises(Rejected, match="invalid unlock key"):
            locked.unlock("SKEPKEY-1-x")
        locked.unlock(NEW)
        assert (locked.identity_secret, locked.lock_version) == (secret, 6)
        await locked.set_lock("", 7)
        assert (await open_keys(disk)).identity_secret == secret

    asyncio.run(body())


def test_new_lock_rotates_data_key_and_restart_drops_old_key() -> None:
    async def body() -> None:
        disk = SlowDisk()
        disk.gate = asyncio.Semaphore(1_000)
        harness = await JournalHarness(disk).open()
        before = harness.keys.latest_key_id
        await harness.keys.set_lock("", 1)
        await harness.write(2, 3)
        assert len(harness.segments) == 2
        assert [
            msgspec.msgpack.decode(record[0], type=records.Opened).key
            for path in harness.segments
            if (record := records._record_at(disk.files[path], 0))
        ] == [before, harness.keys.latest_key_id]
        await open_node(disk)
        reopened = await open_keys(disk)
        with pytest.raises(WrongKey, match="join it again"):
            reopened.cipher(before, bytes(32))
        journal, _ = await open_node(disk)
        assert journal.log.last_index == 3

    asyncio.run(body())


def test_corrupt_key_file_is_not_reported_as_wrong_unlock_key() -> None:
    async def body() -> None:
        disk = SlowDisk()
        journal, _ = await open_node(disk)
        await journal._keys.set_lock(OLD, 5)
        data = disk.files[PATH]
        for offset in range(len(data)):
            corrupt = bytearray(data)
            corrupt[offset] ^= 0x20
            for changed in (bytes(corrupt), data[:offset]):
                with pytest.raises(KeyFileCorrupt, match=r"cannot use /data/raft/keys"):
                    await open_keys(SlowDisk({**disk.files, PATH: changed}))

    asyncio.run(body())


def test_leftover_key_file_does_not_prevent_fresh_start() -> None:
    """A manager left a locked cluster, and its directory was only partially removed."""

    async def body() -> None:
        disk = SlowDisk()
        await (await open_keys(disk)).set_lock(OLD, 5)
        journal, _ = await open_node(SlowDisk({PATH: disk.files[PATH]}))
        assert journal._keys.lock == ""

    asyncio.run(body())


# ----------------------------------------------------------------------------------- snapshots


@pytest.mark.slow
@given(
    st.lists(st.integers(1, 90_000), max_size=4), st.integers(0, 200_000), st.integers(0, 150_000)
)
def test_any_part_of_an_encrypted_snapshot_can_be_read(
    sizes: list[int], offset: int, size: int
) -> None:
    async def body() -> None:
        rng = random.Random(1)
        parts = [rng.randbytes(size) for size in sizes]
        cipher = Cipher(bytes(32), bytes(32), rng)
        data = b"".join(encryption.encrypt_file(parts, "k" * 16, bytes(32), cipher))
        assert encryption.parse_header(data) == ("k" * 16, bytes(32))
        reader = encryption.DecryptingReader(MemoryReader(data), "k" * 16, cipher)
        plain = b"".join(parts)
        assert reader.size() == len(plain)
        assert await reader.read(offset, size) == plain[offset : offset + size]

    asyncio.run(body())
