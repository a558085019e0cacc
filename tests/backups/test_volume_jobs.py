"""Backups and restores of files on one node, through the launcher. Requires root."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import mmap
import os
import shutil
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.base import pairs
from skep.domain.messages.backups import BackupAction, Repository
from skep.errors import Rejected
from skep.restic.errors import ResticError
from skep.restic.runner import Restic
from tests.backups.node import Node, describe_tree, mounted, sftp_repository, stream
from tests.backups.node import repository as repository
from tests.backups.node import version as version
from tests.support.local_cluster import eventually
from tests.support.s3 import S3Server
from tests.support.tasktext import raises_revealed

NOBODY = 65534
EXT4_IOC_SHUTDOWN, WITHOUT_FLUSH = 0x8004587D, 2
ORDINARY_FILES = r"""
mkdir -p empty deep/er read-only .skep-restore
head -c 2000000 /dev/urandom >deep/er/file
ln deep/er/file link
touch -- $'new\nline' $'\xff\xfe' '-r *' 'back\slash' read-only/file
ln -s /etc/shadow absolute; ln -s missing dangling
mkfifo fifo
truncate -s 64M sparse; echo end >>sparse
touch -d 1969-01-01 ancient
chmod 555 read-only; chmod 1777 empty; chmod 2750 .
"""
PRIVILEGED_FILES = """
mknod null c 1 3; mknod block b 7 200
chown -h 70:71 . sparse absolute; chown 3000000000 link
chmod 6755 sparse; chmod 0 ancient
setcap cap_net_bind_service=ep sparse
"""
ACL = struct.pack("<I", 2) + b"".join(
    struct.pack("<HHi", tag, 5, 1234 if tag == 2 else -1) for tag in (1, 2, 4, 16, 32)
)
one_version = pytest.mark.parametrize("version", ["debian"], indirect=True)


@pytest.fixture
def node(repository: Repository) -> Iterator[Node]:
    with contextlib.closing(Node(repository)) as node:
        yield node


def create_every_kind_of_file(node: Node) -> None:
    node.shell(ORDINARY_FILES + PRIVILEGED_FILES)
    for path, name, value in (
        (".", "user.root", b"\0\xff"),
        ("link", "user.a=b", b"c"),
        ("deep", "trusted.overlay.opaque", b"y"),
        ("deep", "system.posix_acl_default", ACL),
        ("link", "system.posix_acl_access", ACL),
        ("fifo", "system.posix_acl_access", ACL),
    ):
        os.setxattr(node.volume / path, name, value)


def test_every_kind_of_file_is_restored(node: Node) -> None:
    create_every_kind_of_file(node)
    before, snapshot_id = describe_tree(node.volume), node.save()
    restic = Restic(node.repository)
    assert asyncio.run(restic.read_back(snapshot_id)) > 64 << 20
    [snapshot] = asyncio.run(restic.snapshots())
    assert snapshot.paths == ("/data",)
    assert "op1" in snapshot.tags
    node.shell("rm -r deep; touch newer; chown 0 .")
    node.restore(snapshot_id)
    assert describe_tree(node.volume) == before
    assert (node.volume / "sparse").stat().st_blocks * 512 < 16 << 20
    assert os.listdir(node.volume.parent) == ["files"]


@one_version
@pytest.mark.parametrize("name", ["security.selinux", "security.other", "trusted.other"])
def test_each_privileged_attribute_is_restored_by_itself(node: Node, name: str) -> None:
    """restic gets CAP_SYS_ADMIN only for the attributes that require it."""
    node.shell("touch file")
    os.setxattr(node.volume / "file", name, b"system_u:object_r:container_file_t:s0\0")
    node.restore(node.save(), volume="copy")
    assert describe_tree(node.volume.with_name("copy")) == describe_tree(node.volume)


def test_rootless_agent(node: Node) -> None:
    with contextlib.closing(Node(node.repository, NOBODY)) as rootless:
        rootless.shell(ORDINARY_FILES)
        before, snapshot_id = describe_tree(rootless.volume), rootless.save()
        for target in (rootless, node):
            target.shell("touch newer")
            target.restore(snapshot_id)
            assert describe_tree(target.volume) == before
        node.shell("touch owned-by-root")
        with raises_revealed(Rejected, match="several owners"):
            rootless.restore(node.save())
        rootless.shell("chmod 0 link")
        with raises_revealed(ResticError, match=r"incomplete.*permission denied"):
            rootless.save()


@one_version
def test_unsupported_files_and_targets_are_rejected(node: Node) -> None:
    for script, message in (
        (r"ln -s $'\xff' a", "'a': symbolic link targets that are not UTF-8"),
        ("mkfifo a; ln a b", "hard links to"),
    ):
        node.shell(script)
        with raises_revealed(Rejected, match=message):
            node.save()
        node.shell("rm *")
    os.setxattr(node.volume, "user.a", b"b")
    snapshot_id = node.save()
    with mounted(node.volume, "-t", "ramfs", "skep-test"):
        with raises_revealed(Rejected, match="extended attributes, which this node cannot set"):
            node.restore(snapshot_id)
        assert os.listdir(node.volume) == []
    dump = asyncio.run(Restic(node.repository).save_stream(stream(b"a"), "dump"))
    with raises_revealed(Rejected, match="not a backup of a volume's files"):
        node.restore(dump.snapshot_id)


@one_version
def test_missing_or_redirected_volume_is_never_saved(node: Node, tmp_path: Path) -> None:
    node.shared.mkdir()
    for fields in (
        {"volume": "other"},
        {"driver": "shared"},
        {"expects_files": True},
        {"driver_options": pairs({"type": "none", "o": "bind", "device": str(tmp_path)})},
    ):
        with raises_revealed(Rejected, match=r"does not exist|may not be mounted"):
            node.save(**fields)
    with raises_revealed(Rejected, match="mount its file system"):
        node.run(BackupAction.STAGE, driver_options=pairs({"device": f"{tmp_path}/missing"}))
    (node.shared / "volumes").mkdir()
    (node.shared / "volumes/files").symlink_to(tmp_path)
    with raises_revealed(Rejected, match="Not a directory"):
        node.save(driver="shared")
    nested = mounted(node.volume / "a b", "-t", "tmpfs", "skep-test")
    with nested, raises_revealed(Rejected, match="a file system is mounted at"):
        node.save()
    assert asyncio.run(Restic(node.repository).snapshots()) == []


@one_version
def test_shared_and_mounted_volumes(node: Node, tmp_path: Path) -> None:
    node.shell("mkdir a; echo b >a/b; chown 70 .")
    image = str(tmp_path / "image")
    subprocess.run(("mkfs.ext4", "-q", image, "64M"), check=True)
    options = pairs({"type": "ext4", "o": "loop", "device": image})
    node.restore(node.save(), volume="disk", driver_options=options)
    (node.shared / "volumes").mkdir(parents=True)
    node.restore(node.save(volume="disk", driver_options=options), driver="shared")
    node.restore(node.save(driver="shared"), volume="copy")
    copy = node.volume.with_name("copy")
    assert (os.listdir(copy), copy.stat().st_uid) == (["a"], 70)
    assert describe_tree(copy / "a") == describe_tree(node.volume / "a")


def test_failed_restore_changes_nothing(node: Node, s3: S3Server) -> None:
    with mounted(node.volume.parent, "-t", "tmpfs", "-o", "size=24m", "skep-test"):
        node.volume.mkdir()
        node.shell("head -c 7000000 /dev/urandom >file")
        before, snapshot_id = describe_tree(node.volume), node.save()
        with raises_revealed(Rejected, match=r"not enough space.* required.*--no-retain"):
            node.restore(snapshot_id)
        with raises_revealed(Rejected, match="it already has files"):
            node.restore(snapshot_id, requires_empty=True)
        assert describe_tree(node.volume) == before
        assert os.listdir(node.volume.parent) == ["files"]
        assert node.run(BackupAction.CHECK_SPACE, snapshot_id=snapshot_id).must_discard
        assert node.run(BackupAction.REVERT).has_previous_files
        node.shell("touch later")
        node.restore(snapshot_id, discard_previous=True)
        assert describe_tree(node.volume) == before
    pack = max(s3.directory.glob("*/data/*/*"), key=lambda path: path.stat().st_size)
    pack.write_bytes(bytes(8) + pack.read_bytes()[8:])
    with pytest.raises(ResticError, match="damaged"):
        node.restore(snapshot_id)
    with raises_revealed(Rejected, match="no files are staged"):
        node.run(BackupAction.SWAP)


@one_version
def test_each_step_survives_a_power_cut(node: Node, tmp_path: Path) -> None:
    node.shell("head -c 2000000 /dev/urandom >file")
    saved, snapshot_id = describe_tree(node.volume), node.save()
    image = str(tmp_path / "image")
    subprocess.run(("mkfs.ext4", "-q", image, "64M"), check=True)
    with mounted(node.volume.parent, image):
        (node.volume / "current").mkdir(parents=True)
        current = describe_tree(node.volume)
    for action, expected in (
        (BackupAction.STAGE, current),
        (BackupAction.SWAP, saved),
        (BackupAction.REVERT, current),
    ):
        with mounted(node.volume.parent, image) as disk:
            node.run(action, snapshot_id=snapshot_id)
            assert disk.is_mount()
            fd = os.open(disk, os.O_RDONLY)
            fcntl.ioctl(fd, EXT4_IOC_SHUTDOWN, struct.pack("I", WITHOUT_FLUSH))
            os.close(fd)
        # Another mount namespace may still hold the failed file system.
        image = shutil.copy(image, f"{image}.next")
        with mounted(node.volume.parent, image):
            assert describe_tree(node.volume) == expected


def test_writes_through_mmap_are_saved(node: Node) -> None:
    path = node.volume / "file"
    path.write_bytes(b"0")
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 1) as memory:
        # The page is already dirty when the first backup starts.
        memory[:] = b"1"
        eventually(lambda: time.time() > path.stat().st_ctime + 2, 60.0)
        parent = node.save()
        memory[:] = b"2"
        node.restore(parent := node.save(snapshot_id=parent), volume="copy")
        assert (node.volume / "../copy/file").read_bytes() == b"2"

        async def save_while_writing() -> str:
            saving = asyncio.create_task(node.run_async(BackupAction.SAVE_FILES))
            while not (await asyncio.wait((saving,), timeout=0.01))[0]:
                memory[:] = b"3"
            return saving.result().snapshot_id

        parent = asyncio.run(save_while_writing())
        memory[:] = b"4"
        node.restore(node.save(snapshot_id=parent), volume="copy")
        assert (node.volume / "../copy/file").read_bytes() == b"4"


def test_vanishing_files_do_not_fail_a_backup(node: Node) -> None:
    node.shell("head -c 20000000 /dev/urandom | split -b 100000 - a")
    script = (
        "import itertools, os\n"
        "for n in itertools.count():\n"
        "    os.mknod(f'z{n}'); os.mkdir(f'y{n}')\n"
        "    if n > 99: os.unlink(f'z{n - 100}'); os.rmdir(f'y{n - 100}')"
    )
    with subprocess.Popen((sys.executable, "-c", script), cwd=node.volume) as writer:
        try:
            snapshot_id = node.save()
        finally:
            writer.kill()
    assert asyncio.run(Restic(node.repository).read_back(snapshot_id)) == 20_000_000


@pytest.mark.usefixtures("version")
def test_sftp(tmp_path: Path) -> None:
    with sftp_repository(tmp_path) as repository, contextlib.closing(Node(repository)) as node:
        asyncio.run(Restic(repository).init())
        create_every_kind_of_file(node)
        node.restore(node.save(), volume="copy")
        assert describe_tree(node.volume.with_name("copy")) == describe_tree(node.volume)


def find_restic(operation_id: str) -> list[Path]:
    """Return the /proc directories of the restic processes that save an operation's snapshot."""
    found = subprocess.run(("pgrep", "-f", f"^/restic .*={operation_id}"), capture_output=True)
    return [Path("/proc", pid) for pid in found.stdout.decode().split()]


@pytest.mark.usefixtures("version")
@one_version
def test_restic_is_sandboxed_without_its_key_and_stops_with_the_job(tmp_path: Path) -> None:
    operation_id = os.urandom(8).hex()

    async def body(node: Node) -> None:
        job = node.run_async(BackupAction.SAVE_FILES, operation_id=operation_id)
        saving = asyncio.create_task(job)
        await asyncio.to_thread(eventually, lambda: list(tmp_path.rglob("locks/*")), 120.0)
        root = find_restic(operation_id)[0] / "root"
        assert not any((root / path).exists() for path in ("proc", "var", "etc/shadow"))
        assert sorted(os.listdir(root / "run")) == ["skep-files", "skep-scratch"]
        assert (root / "run/skep-scratch/cache").is_dir()
        assert not any(os.access(root / path, os.W_OK) for path in (".", "data", "usr"))
        shared_files = "".join(path.read_text() for path in root.glob("run/skep-files/*"))
        assert "ssh-ed25519" in shared_files
        assert "PRIVATE" not in shared_files
        saving.cancel()
        await asyncio.wait((saving,))
        await asyncio.to_thread(eventually, lambda: not find_restic(operation_id), 60.0)
        node.shell("rm large")
        await node.run_async(BackupAction.SAVE_FILES)

    with sftp_repository(tmp_path) as repository, contextlib.closing(Node(repository)) as node:
        asyncio.run(Restic(repository).init())
        node.shell("truncate -s 500G large")
        asyncio.run(body(node))
        assert len(asyncio.run(Restic(repository).snapshots())) == 1


def test_files_that_dumps_stand_for_are_omitted(node: Node) -> None:
    node.shell(
        "mkdir -p 'p[g]*/app/uploads/a' 'p[g]*/base' pgx; cd 'p[g]*'; touch .hidden base/1 app/2 "
        "app/uploads/a/3 ../pgx/4; echo data > ../app.db"
    )
    emptied, kept = ("app.db", "p[g]*", "p[g]*/app"), ("p[g]*/app", "p[g]*/app/uploads")
    result = node.run(BackupAction.SAVE_FILES, emptied_paths=emptied, kept_paths=kept)
    node.restore(result.snapshot_id, emptied_paths=emptied)
    files = {path.name: path.read_text() for path in node.volume.rglob("*") if path.is_file()}
    assert files == {"3": "", "4": "", "app.db": ""}
    assert result.file_count == len(files)
    assert os.listdir(node.volume / "p[g]*") == ["app"]

    node.shell("ln -s pgx link")
    with raises_revealed(Rejected, match="symbolic link"):
        node.save(emptied_paths=("link",))
