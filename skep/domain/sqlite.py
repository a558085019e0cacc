"""Recognizes SQLite databases; see https://www.sqlite.org/fileformat.html."""

from __future__ import annotations

HEADER_BYTES = 20
"""How much of the start of a file the functions here need."""

WAL = b"-wal"
"""The suffix of the write-ahead log, which has the commits that are not in the database yet."""

JOURNALS = (WAL, b"-shm", b"-journal")
"""The suffixes of the files that are valid only with the database that they were written for."""


def is_database(header: bytes) -> bool:
    """Return whether a file that starts with these bytes is a database."""
    return header.startswith(b"SQLite format 3\0")


def is_wal_database(header: bytes) -> bool:
    """Return whether a file that starts with these bytes is a database in WAL mode."""
    return is_database(header) and header[18:20] == b"\2\2"


def strip_journal(path: bytes) -> bytes:
    """Return the path of a journal's database. Any other path is returned as it is."""
    return path.rpartition(b"-")[0] if path.endswith(JOURNALS) else path
