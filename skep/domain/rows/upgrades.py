"""Rolling upgrades of Skep, and the request that starts one."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, NodeId, Struct

DEFAULT_TIMEOUT_NS = 900 * SECOND_NS
"""Allows for an upload over a slow connection, or for dpkg on a slow machine."""


class UpgradePackage(Struct, frozen=True, kw_only=True):
    """A Debian package that the client has, and uploads to each node of its architecture."""

    arch: str
    """The Debian name of the architecture, such as "amd64"."""
    sha256: str


class UpgradeTarget(Struct, frozen=True, kw_only=True):
    """A node that is part of an upgrade."""

    id: NodeId
    name: str
    arch: str
    """The architecture of its package."""


class Upgrade(Struct, frozen=True, kw_only=True):
    """The state of an operation that installs a release on one node at a time."""

    release: str
    packages: tuple[UpgradePackage, ...]
    pending: tuple[UpgradeTarget, ...]
    """The remaining nodes, starting with the current node."""
    done: tuple[str, ...] = ()
    """The names of the nodes that have installed the release, in order."""
    skipped: tuple[str, ...] = ()
    """The names of the nodes that were already running the release."""
    timeout_ns: int = DEFAULT_TIMEOUT_NS
    """How long a node may take to receive the package, and then to report the release."""
    needs_upload: bool = False
    """Whether the current node is ready for its package, which a client must now upload."""


class UpgradeNodesRequest(Struct, frozen=True, kw_only=True):
    """Starts upgrading some nodes, or all nodes, or joins an upgrade to the same packages."""

    request_id: str
    release: str
    packages: tuple[UpgradePackage, ...] = ()
    nodes: tuple[str, ...] = ()
    all: bool = False
    timeout_ns: int | None = None
    """See `Upgrade.timeout_ns`. Defaults to 15 minutes."""

    @property
    def name(self) -> str:
        """The request's subject in the audit log."""
        return f"{'all nodes' if self.all else ', '.join(self.nodes)} to {self.release}"
