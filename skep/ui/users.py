"""Who uses the page, how they log in, and what they may do."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from typing import Protocol

from skep.client import Cluster
from skep.domain.base import Struct
from skep.domain.identity import Caller
from skep.domain.rows.objects import Service
from skep.domain.rows.people import Rights, UserRole
from skep.ui.accounts import Account


class User(Struct, frozen=True, kw_only=True):
    """A user of the cluster. `caller` is for whom a manager makes the calls."""

    name: str
    role: UserRole
    caller: Caller | None = None


class Door(Protocol):
    """Lets users in. A browser shows the link's token once, and gets a key for all that follows."""

    @property
    def command(self) -> str:
        """The command that prints a link."""

    @property
    def at(self) -> str:
        """The option by which commands of the page's user reach this cluster, after a space; ""
        if they need none, or that isn't known."""

    async def log_in(self, token: str, port: int) -> str | None:
        """A key for the user who has this token; None for a wrong or used one. `port` is the
        browser's end of the connection. Raises ClientError."""

    def user_of(self, key: str, address: str) -> User | None:
        """The user with this key, whose browser is at this address; None if the key is wrong, or
        the user has lost access."""

    def cluster_for(self, user: User) -> Cluster:
        """A client whose calls are the user's, so that the managers refuse what the user may not
        do."""

    def account_for(self, user: User) -> Account:
        """Return the account that limits and charges the user's requests."""

    async def attend(self, user: User, work: Awaitable[None]) -> None:
        """Do what lasts while a page is open, but only until its user loses access."""


# Users' rights on the page, which has no buttons for the rest.
#
# For nodes, a role is enough to know it. For services and stacks, managers say it, by the rules by
# which they refuse calls.

LEAST_ROLES: Mapping[str, UserRole] = {
    "deploy": UserRole.DEPLOYER,
    "rollback-stack": UserRole.DEPLOYER,
    "remove-stack": UserRole.DEPLOYER,
    "create-file": UserRole.DEPLOYER,
    "remove-file": UserRole.DEPLOYER,
    "availability": UserRole.ADMIN,
    "label": UserRole.ADMIN,
    "role": UserRole.ADMIN,
}
"""The least role for changes that aren't about a service, by their names in `skep.ui.changes`."""

OF_SERVICES = ("scale", "resume", "pause", "start", "restart", "restart-service", "remove")
"""Changes that every user who may change the service may make: none of them takes a new spec."""


def allowed_with(service: Service, rights: Rights) -> tuple[str, ...]:
    """The changes that a user with these rights to a service may make, and "output"."""
    found = ["output"] if rights.can_read_output else []
    if not rights.refusal:
        found += OF_SERVICES
    if service.revision in rights.revisions:
        found.append("edit")
    if service.previous_revision in rights.revisions:
        found.append("rollback")
    return tuple(found)


def allowed(role: UserRole) -> tuple[str, ...]:
    """The changes that a role may make."""
    order = list(UserRole)
    return tuple(
        name for name, least in LEAST_ROLES.items() if order.index(role) >= order.index(least)
    )
