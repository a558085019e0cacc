"""Finds the cluster that the `skep` command would use."""

from __future__ import annotations

from skep.client.errors import Unavailable
from skep.discovery.resolve import Access, resolve_access, select_target
from skep.errors import OperationError


def managers_here() -> Access:
    """Return the managers and the identity of the current context, the local cluster, or this
    machine's cluster.

    Raises:
        Unavailable: No cluster was found, or this user is not allowed to access it.
    """
    try:
        return resolve_access(select_target())
    except OperationError as error:
        raise Unavailable(str(error)) from None
