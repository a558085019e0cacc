"""Cluster discovery, using the same rules as the `skep` command."""

from __future__ import annotations

from skep.client.errors import Unavailable
from skep.discovery.resolve import Access, resolve_access, select_target
from skep.errors import OperationError


def discover_cluster() -> Access:
    """Return the manager addresses and the identity that the `skep` command would use.

    They come from the current context, the local cluster, or the cluster that this machine belongs
    to.

    Raises:
        Unavailable: No cluster was found, or this user is not allowed to access it.
    """
    try:
        return resolve_access(select_target())
    except OperationError as error:
        raise Unavailable(str(error)) from None
