"""The authority with which a node does a piece of work, and the user who is charged for it."""

from __future__ import annotations

from skep.domain.base import Struct


class Principal(Struct, frozen=True, kw_only=True):
    """The user on whose behalf a task or a node job runs. Only managers set it.

    It is a record of a past decision. Recurring work, such as probes and scheduled backups, keeps
    the principal of the revision that defined it, even if that user is later removed or restricted.
    """

    user: str
    """The account that is charged for node resources. Empty for the cluster's own work."""
    is_admin: bool = False
    """Whether the work may use admin-only options and data."""


CLUSTER_PRINCIPAL = Principal(user="", is_admin=True)
"""The principal of work that no user has defined, such as the cluster's own backups."""
