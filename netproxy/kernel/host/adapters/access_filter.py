"""Keeps the limit on the clients of published ports in effect; see `core.access_table`."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.port_access import is_limited
from skep.domain.rows.objects import PortAccess
from skep.netproxy.kernel.host.core import access_table
from skep.netproxy.kernel.host.core.access_table import DROPPED, FAMILY
from skep.netproxy.kernel.nft.adapters import counter
from skep.netproxy.kernel.nft.adapters.nft import Nft, NftFailed
from skep.netproxy.kernel.nft.core.reader import items_of
from skep.netproxy.relay.core.protocol import Key


class AccessFilter:
    """Reconciler for the table of one node, which stays in effect when netproxy exits.

    Methods block, use the calling thread's namespace, and must not be called concurrently. They
    raise NftFailed or OSError.
    """

    def __init__(self, nft: Nft, node: str) -> None:
        self._nft = nft
        self._table = access_table.table_of(node)
        self._is_inherited = self._has_table()
        self._first_version: int | None = None
        self._written: tuple[PortAccess | None, frozenset[Key]] | None = None
        self._contents: list[object] = []
        self.keys: frozenset[Key] = frozenset()
        """The limited ports."""

    @property
    def is_active(self) -> bool:
        """Whether the table is meant to exist."""
        return self._is_inherited or bool(self._contents)

    def apply(self, access: PortAccess | None, keys: Iterable[Key], version: int) -> None:
        """Limit those of the listening addresses `keys` that `access` does not leave open.

        The first `version` of the endpoints may be a saved one that predates the limit. An earlier
        process's table is therefore deleted only for another version.
        """
        if self._first_version is None:
            self._first_version = version
        if self._is_inherited:
            is_doubtful = access is None and version == self._first_version
            self._is_inherited = is_doubtful and self._has_table()
        if access is None and not self._is_inherited:
            self._nft.delete(self._table, FAMILY)
            self._written, self._contents, self.keys = None, [], frozenset()
            return
        limited = frozenset(key for key in keys if access is None or is_limited(access, key.port))
        if (access, limited) == self._written:
            return
        lines = [] if access is None else [*access_table.table_lines(self._table, access.sources)]
        self._written, self.keys = None, frozenset()
        self._nft.run("\n".join((*lines, *access_table.port_lines(self._table, limited), "")))
        self._written, self._contents, self.keys = (access, limited), self._read(), limited

    def exists(self) -> bool:
        """Return whether the table exists, if it is needed. This is cheaper than `differences`."""
        return not self.is_active or self._has_table()

    def differences(self) -> list[str]:
        """Describe how the table differs from what was written."""
        if not self._contents or self._read() == self._contents:
            return []
        self._written = None
        return [f"the limit on published ports (table {FAMILY} {self._table}) has been modified"]

    def _has_table(self) -> bool:
        return counter.exists(self._table, DROPPED, counter.INET)

    def _read(self) -> list[object]:
        try:
            listing = self._nft.run(f"list table {FAMILY} {self._table}")
        except NftFailed:
            if self._has_table():
                raise
            return ["missing"]
        return [item for item in items_of(listing) if item[0] != "counter"]
