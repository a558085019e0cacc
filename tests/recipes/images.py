"""Builds stand-ins for public images from Debian packages, and installs client libraries."""

from __future__ import annotations

import hashlib
import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.support import conda
from tests.support.images import Image, digest_of, layer_of
from tests.support.suite import suite_root

SUITE = "trixie"
MONGOSH = "mongosh@2.12.0"
PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# What Debian's slim image provides to shell scripts.
BASE = ("bash", "dash", "coreutils", "sed", "grep", "hostname", "util-linux", "libc-bin")
_LEFT_OUT = ("share/doc", "share/man", "share/info", "share/locale", "share/i18n")


def stand_in(*layers: bytes, **config: Any) -> Image:
    """Return an image for `docker load`. Unlike `image_of`, it skips the costly compression."""
    body = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Env": [PATH], **config},
        "rootfs": {"type": "layers", "diff_ids": [digest_of(layer) for layer in layers]},
        "history": [{"created": "2026-01-01T00:00:00Z"} for _ in layers],
        "created": "2026-01-01T00:00:00Z",
    }
    return Image({}, b"", json.dumps(body).encode(), layers)


def debian_layer(
    packages: Sequence[str],
    *,
    left_out: Sequence[str] = (),
    directories: Mapping[str, int] | None = None,
) -> bytes:
    """Return a layer with /usr of the packages and their dependencies. Raises Unavailable.

    `left_out` has path prefixes relative to /usr. `directories` maps additional directories to the
    user ID of their owner.
    """

    def select(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        is_left_out = entry.name.removeprefix("usr/").startswith((*_LEFT_OUT, *left_out))
        return None if is_left_out else entry

    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        links = {name: f"usr/{name}" for name in ("bin", "sbin", "lib", "lib64")}
        for name, target in (links | {"var/run": "/run"}).items():
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname = tarfile.SYMTYPE, target
            tar.addfile(entry)
        for name, owner in {"tmp": 0, "run": 0, "root": 0, **(directories or {})}.items():
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode = tarfile.DIRTYPE, 0o1777 if name == "tmp" else 0o755
            entry.uid = entry.gid = owner
            tar.addfile(entry)
        tar.add(suite_root(SUITE, packages) / "usr", "usr", filter=select)
    return out.getvalue()


def users_layer(name: str, number: int, home: str = "/") -> bytes:
    """Return a layer with the account files for root and one other user."""
    files = {
        "etc/passwd": f"root:x:0:0::/root:/bin/sh\n{name}:x:{number}:{number}::{home}:/bin/sh\n",
        "etc/group": f"root:x:0:\n{name}:x:{number}:\n",
        "etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
    }
    return layer_of({path: text.encode() for path, text in files.items()})


def install_libraries(requirements: Sequence[str]) -> Path:
    """Return a directory with these PyPI packages, downloading them on first use."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "skep-tests"
    key = " ".join((sys.implementation.cache_tag, *requirements))
    target = cache / f"clients-{hashlib.sha256(key.encode()).hexdigest()[:12]}"
    if requirements and not target.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as directory:
            pip = (sys.executable, "-m", "pip", "install", "--quiet", "--only-binary", ":all:")
            subprocess.run((*pip, "--target", f"{directory}/site", *requirements), check=True)
            Path(directory, "site").rename(target)
    return target


def install_mongosh() -> Path:
    """Return a directory with MongoDB's shell from npm, downloading it on first use."""
    node = conda.install("nodejs", "26", "node")
    target = node.with_name(MONGOSH)
    if not target.exists():
        with tempfile.TemporaryDirectory(dir=node.parent) as directory:
            npm = (node / "bin/npm", "install", "--silent", "--ignore-scripts", "--omit=optional")
            environment = os.environ | {"PATH": f"{node}/bin:{os.environ['PATH']}"}
            command = (*npm, "--prefix", f"{directory}/site", MONGOSH)
            subprocess.run(command, env=environment, check=True)
            Path(directory, "site").rename(target)
    return target
