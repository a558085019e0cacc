"""The files of a commit."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol


class TreeEntry(NamedTuple):
    """A file, link, directory or submodule. `mode` is Git's, such as 0o100644."""

    mode: int
    object_id: bytes


class Objects(Protocol):
    """The objects of a fetched commit. Both methods raise Rejected if a limit is exceeded."""

    def list_tree(self, object_id: bytes) -> Mapping[bytes, TreeEntry]:
        """Return the entries of a directory by name."""

    def read_blob(self, object_id: bytes) -> bytes:
        """Return the content of a file, or the target of a link."""
