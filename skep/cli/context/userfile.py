"""Reads and writes user credentials files.

`skep user create` writes one, and `skep context import` creates a context from it.
"""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from skep.cli.errors import Exit, Failure
from skep.domain.compatibility import EarlierRelease
from skep.domain.identity import IssuedIdentity
from skep.explain.text import json_file
from skep.identity.adapters.credentials import read_identity_metadata, write_identity
from skep.identity.credentials_file import FORMAT, UserFile

OLDEST_FORMAT = 2
# Ten times the size of a typical credentials file.
_LIMIT_BYTES = 1 << 18


class _Format(msgspec.Struct, frozen=True):
    """The part of a credentials file that is the same in every format."""

    format: int


def from_directory(managers: tuple[str, ...], directory: Path) -> UserFile:
    """Build the credentials file from an identity directory. Raises Rejected or OSError."""
    note = read_identity_metadata(directory)
    return UserFile(
        managers=managers,
        identity=note.identity,
        starts_at_ns=note.starts_at_ns,
        expires_at_ns=note.expires_at_ns,
        certificate=(directory / "cert.pem").read_text(),
        roots=(directory / "ca.pem").read_text(),
        key=(directory / "key.pem").read_text(),
    )


def install_identity(directory: Path, credentials: UserFile) -> None:
    """Write the identity to a directory. Raises OSError."""
    issued = IssuedIdentity(
        uri=credentials.identity.uri,
        starts_at_ns=credentials.starts_at_ns,
        expires_at_ns=credentials.expires_at_ns,
        certificate=credentials.certificate.encode(),
        roots=credentials.roots.encode(),
    )
    write_identity(directory, issued, credentials.key.encode())


def check_can_create(path: Path) -> None:
    """Raise Failure if a new file cannot be created at `path`."""
    if path.exists():
        raise Failure(f"{path} already exists; choose another file with --file", Exit.USAGE)
    if not os.access(path.absolute().parent, os.W_OK):
        raise Failure(f"{path}: directory is not writable; choose another location with --file")


def write(path: Path, credentials: UserFile) -> None:
    """Write a new file that only its owner can read. Raises OSError."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(json_file(credentials))


def read(path: Path) -> UserFile:
    """Read and validate a credentials file. Raises Failure, EarlierRelease or OSError."""
    with open(path, "rb") as file:
        data = file.read(_LIMIT_BYTES)
    try:
        if msgspec.json.decode(data, type=_Format).format < OLDEST_FORMAT:
            raise EarlierRelease(f"{path} was written by")
        credentials = msgspec.json.decode(data, type=UserFile)
    except msgspec.DecodeError as error:
        raise Failure(
            f"{path} is not a credentials file from 'skep user create': {error}", Exit.USAGE
        ) from None
    if credentials.format > FORMAT:
        raise Failure(f"{path} was written by a newer version of skep; upgrade skep to read it")
    return credentials
