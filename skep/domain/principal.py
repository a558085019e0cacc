"""The authority with which a node does a piece of work, and the authority that data requires."""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import Struct

STACK_PREFIX = "stack:"
"""Starts the name of a followed stack's principal. User names cannot contain a colon."""


def followed_stack(name: str) -> str:
    """Return the stack that a principal's name stands for, or "" if it is a user's."""
    return name.removeprefix(STACK_PREFIX) if name.startswith(STACK_PREFIX) else ""


class Principal(Struct, frozen=True, kw_only=True):
    """The user or followed stack on whose behalf a task or a node job runs. Managers set it.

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
    is_preview: bool = False
    """Whether a preview defined the work. A user's previews share a separate, smaller account."""
    only_stack: str = ""
    """Only set by 0.4.0, which recorded the work of this followed stack under a user's name."""
    user_created_at_ns: int = 0
    """If set, it distinguishes the user from a later one with the same name."""

    @property
    def name(self) -> str:
        """The name of the user or the followed stack, such as "anna" or "stack:shop"."""
        return STACK_PREFIX + self.only_stack if self.only_stack else self.user

    def limited_by(self, other: Principal) -> Principal:
        """Return the principal of work that two principals have defined: the less privileged."""
        return other if self.is_admin and not other.is_admin else self


CLUSTER_PRINCIPAL = Principal(user="", is_admin=True)
"""The principal of work that no user has defined, such as the cluster's own backups."""

UNKNOWN_PRINCIPAL = Principal(user="(unknown)")
"""The principal of work that has no recorded author. Its account is not a valid user name."""

RESTRICTION_STACKS_LIMIT = 16
"""Bounds the size of a `DataRestriction`. Beyond it, the data requires access to all stacks."""


class DataRestriction(Struct, frozen=True, kw_only=True):
    """What a deployer needs to read data, besides access to the stack that has it.

    It is recorded when the data is copied, so it outlives the service or volume that caused it.
    """

    is_admin_only: bool = False
    stacks: tuple[str, ...] = ()
    """The other stacks that the deployer needs. "" stands for objects outside any stack."""

    def allows(self, covers: Callable[[str], bool]) -> bool:
        """Return whether a deployer with this `User.covers` may read the data."""
        return not self.is_admin_only and all(map(covers, self.stacks))

    @property
    def audience(self) -> str:
        """Who may read the data, for messages."""
        if self.is_admin_only:
            return "admins"
        if "" in self.stacks:
            return "admins and deployers of all stacks"
        return f"admins and deployers who also have access to {', '.join(map(repr, self.stacks))}"


ADMIN_ONLY = DataRestriction(is_admin_only=True)


def merge_restrictions(*restrictions: DataRestriction | None) -> DataRestriction | None:
    """Return the restriction of data that has all of these sources. None means unrestricted."""
    present = [restriction for restriction in restrictions if restriction is not None]
    if any(restriction.is_admin_only for restriction in present):
        return ADMIN_ONLY
    stacks = sorted({stack for restriction in present for stack in restriction.stacks})
    if len(stacks) > RESTRICTION_STACKS_LIMIT:
        stacks = [""]
    return DataRestriction(stacks=tuple(stacks)) if stacks else None
