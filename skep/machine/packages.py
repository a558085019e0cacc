"""Read Skep's Debian packages so that they can be sent to nodes."""

from __future__ import annotations

import io
import re
import shutil
import subprocess
import tarfile
from pathlib import Path
from typing import NamedTuple

from skep.domain.compatibility import check_package_release
from skep.errors import ErrorKind, OperationError

_MAGIC = b"!<arch>\n"
_HEADER_BYTES = 60


class PackageFile(NamedTuple):
    """A Debian package, with its version, its Debian architecture name and its contents."""

    release: str
    arch: str
    data: bytes


def read_package(path: Path) -> PackageFile:
    """Read a package file.

    Raises:
        OperationError: The file is not a Skep package.
        EarlierRelease: The package contains an incompatible release.
    """
    data = path.read_bytes()
    control = _extract_control(data)
    if control is None:
        control = _control_from_dpkg(path)
    fields = dict(re.findall(r"^(\w+): (.*)$", control, re.MULTILINE))
    if fields.get("Package") != "skep":
        raise OperationError(
            f"{path} is not a Skep Debian package; build one with 'make package'", ErrorKind.INVALID
        )
    check_package_release(fields["Version"])
    return PackageFile(fields["Version"], fields["Architecture"], data)


def _control_from_dpkg(path: Path) -> str:
    """Read a package's control file using dpkg-deb. Raise OperationError on failure."""
    dpkg = shutil.which("dpkg-deb")
    if dpkg is None:
        raise OperationError(
            f"{path} uses a compression format that this Python does not support, such as zstd, "
            "and dpkg-deb is not installed; run the command on a Debian machine, such as a node",
            ErrorKind.INVALID,
        )
    command = (dpkg, "--field", str(path.absolute()))
    result = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if result.returncode:
        reason = " ".join(result.stderr.split())
        raise OperationError(f"cannot read {path}: {reason}", ErrorKind.INVALID)
    return result.stdout


def _extract_control(data: bytes) -> str | None:
    """Extract the control file from a package, as described in deb(5).

    Returns "" if there is no control file, and None if its compression is not supported.
    """
    offset = len(_MAGIC)
    while data.startswith(_MAGIC) and offset + _HEADER_BYTES <= len(data):
        header = data[offset : offset + _HEADER_BYTES]
        size = header[48:58].strip()
        if not size.isdigit():
            break
        offset += _HEADER_BYTES
        if header.startswith(b"control.tar"):
            return _read_control(data[offset : offset + int(size)])
        offset += int(size) + int(size) % 2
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
