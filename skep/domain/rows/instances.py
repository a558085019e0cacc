"""What an owner's task depends on in order to serve. See `skep.domain.groups`."""

from __future__ import annotations

from skep.domain.base import Struct


class InstanceStatus(Struct, frozen=True, kw_only=True):
    """The state of the dependents of one task, as derived by the leader."""

    members: tuple[str, ...] = ()
    """The dependent services that count. A service that is added while the task serves is listed
    only once it is available, so that it does not interrupt all replicas at once.
    """
    awaited: tuple[str, ...] = ()
    """The members that have no available task bound to this one, and keep it from serving."""
    is_health_unknown: bool = False
    """Whether a member was available, but its health can no longer be confirmed."""
    has_served: bool = False
    """Whether the task has been available together with all of its members, or has taken over from
    such a task although some members do not work.
    """
    awaits_check: bool = False
    """Whether an awaited member shares the task's network, and has a health or readiness check."""
    is_unready: bool = False
    """Whether such a member has started, and has not passed its readiness check."""
    has_no_listener: bool = False
    """Whether the instance counts as ready although nothing has listened on the task's ports."""
    changed_at_ns: int = 0
    """When `awaited` last became empty or stopped being empty."""
