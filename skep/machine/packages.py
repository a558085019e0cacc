"""Reads Debian packages of Skep, which are sent to nodes."""

from __future__ import annotations

import io
import re
import shutil
import subprocess
import tarfile
from pathlib import Path
from typing import NamedTuple

from skep.errors import ErrorKind, OperationError

_MAGIC = b"!<arch>\n"
_HEADER_BYTES = 60


class PackageFile(NamedTuple):
    """A package: its release, its architecture as Debian calls it, and all of its bytes."""

    release: str
    arch: str
    data: bytes


def read_package(path: Path) -> PackageFile:
    """The package in a file. Raises OperationError for anything but a package of Skep, and
    OSError."""
    data = path.read_bytes()
    control = _control(data)
    if control is None:
        control = _asked(path)
    fields = dict(re.findall(r"^(\w+): (.*)$", control, re.MULTILINE))
    if fields.get("Package") != "skep":
        raise OperationError(
            f"{path} is no Debian package of Skep; 'make package' builds one", ErrorKind.INVALID
        )
    return PackageFile(fields["Version"], fields["Architecture"], data)


def _asked(path: Path) -> str:
    """The control file of a package by Debian's own program. Raises OperationError."""
    dpkg = shutil.which("dpkg-deb")
    if dpkg is None:
        raise OperationError(
            f"{path} is compressed in a way that this Python can't read, as by zstd, and there is "
            "no dpkg-deb here: run the command on a Debian machine, such as a node",
            ErrorKind.INVALID,
        )
    command = (dpkg, "--field", str(path.absolute()))
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        why = " ".join(done.stderr.split())
        raise OperationError(f"{path} can't be read: {why}", ErrorKind.INVALID)
    return done.stdout


def _control(data: bytes) -> str | None:
    """The control file of a package; "" where there is none, and None if it is compressed in an
    unknown way. See deb(5)."""
    place = len(_MAGIC)
    while data.startswith(_MAGIC) and place + _HEADER_BYTES <= len(data):
        header = data[place : place + _HEADER_BYTES]
        size = header[48:58].strip()
        if not size.isdigit():
            break
        place += _HEADER_BYTES
        if header.startswith(b"control.tar"):
            return _read_control(data[place : place + int(size)])
        place += int(size) + int(size) % 2
    return ""


def _read_control(archive: bytes) -> str | None:
    try:
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            file = tar.extractfile("./control")
            return "" if file is None else file.read().decode()
    except tarfile.ReadError:
        return None
    except (tarfile.TarError, KeyError, EOFError, UnicodeDecodeError):
        return ""
