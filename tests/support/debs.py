"""Writes minimal Debian packages."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path


def write_package(path: Path, control: str) -> Path:
    """Write a package with this control file and a placeholder for its data. Return `path`."""
    text, packed = control.encode(), io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:xz") as tar:
        member = tarfile.TarInfo("./control")
        member.size = len(text)
        tar.addfile(member, io.BytesIO(text))
    members = {"debian-binary": b"2.0\n", "control.tar.xz": packed.getvalue(), "data.tar": b"x"}
    path.write_bytes(
        b"!<arch>\n"
        + b"".join(
            f"{name:<16}{0:<12}{0:<6}{0:<6}{100644:<8}{len(data):<10}`\n".encode()
            + data
            + b"\n" * (len(data) % 2)
            for name, data in members.items()
        )
    )
    return path
