"""Creates files of every kind and attribute, and describes them so that copies can be compared."""

from __future__ import annotations

import os
import stat
import struct
from pathlib import Path

# user::rwx user:1234:r-- group::r-- mask::r-- other::---
ACL = struct.pack("<I" + "HHi" * 5, 2, 1, 7, -1, 2, 4, 1234, 4, 4, -1, 16, 4, -1, 32, 0, -1)
NET_RAW = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0)


def create_all_kinds(root: Path) -> None:
    (root / "directory/empty").mkdir(parents=True)
    for name in ("plain", "program", "split", "gone", "-odd \n*\udcff", "directory/child"):
        (root / name).write_bytes(os.urandom(8192))
    os.link(root / "plain", root / "directory/link")
    os.link(root / "split", root / "split2")
    (root / "symlink").symlink_to("/etc/shadow")
    for name, kind in {
        "c": stat.S_IFCHR,
        "b": stat.S_IFBLK,
        "p": stat.S_IFIFO,
        "s": stat.S_IFSOCK,
    }.items():
        os.mknod(root / name, kind | 0o640, os.makedev(1, 3))
    with (root / "sparse").open("wb") as file:
        os.pwrite(file.fileno(), b"end", 20 << 20)
    for name in ("program", "symlink"):
        os.lchown(root / name, 1234, 5678)
    (root / "program").chmod(0o6755)
    os.setxattr(root / "program", "security.capability", NET_RAW)
    os.setxattr(root / "plain", "user.note", os.urandom(100))
    os.setxattr(root / "plain", "system.posix_acl_access", ACL)
    os.setxattr(root / "p", "system.posix_acl_access", ACL)
    os.setxattr(root / "directory", "system.posix_acl_default", ACL)
    os.setxattr(root / "directory", "trusted.note", b"y")


def describe_tree(root: Path) -> dict[str, object]:
    tree: dict[str, object] = {}
    for path in (root, *root.rglob("*")):
        info = path.lstat()
        content = hash(path.read_bytes()) if stat.S_ISREG(info.st_mode) else info.st_rdev
        names = os.listxattr(path, follow_symlinks=False)
        tree[str(path.relative_to(root))] = (
            (info.st_mode, info.st_uid, info.st_gid, info.st_nlink, info.st_mtime_ns),
            path.readlink() if path.is_symlink() else content,
            {name: os.getxattr(path, name, follow_symlinks=False) for name in names},
        )
    return tree
