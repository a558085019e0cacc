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
    """Whether the work may use admin-only options and data.

    Otherwise, a task is limited to the host access that its spec declares explicitly, and cannot
    escalate through an existing volume or a template. A node job cannot use an admin-only volume,
    or run in a task that has one.
    """

    def limited_by(self, other: Principal) -> Principal:
        """Return the principal of work that two principals have defined: the less privileged."""
        return other if self.is_admin and not other.is_admin else self


CLUSTER_PRINCIPAL = Principal(user="", is_admin=True)
"""The principal of work that no user has defined, such as the cluster's own backups."""

UNKNOWN_PRINCIPAL = Principal(user="(unknown)")
"""The principal of work that has no recorded author. Its account is not a valid user name."""
