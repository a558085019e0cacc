"""Web UI users: authentication, and the actions available to each user."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from typing import Protocol

from skep.client import Cluster
from skep.domain.base import Struct
from skep.domain.identity import Caller
from skep.domain.rows.objects import Service
from skep.domain.rows.users import Permissions, UserRole
from skep.ui.accounts import Account


class User(Struct, frozen=True, kw_only=True):
    """An authenticated user. A manager makes API calls on the user's behalf as `caller`."""

    name: str
    role: UserRole
    caller: Caller | None = None


class Authenticator(Protocol):
    """Authenticates web UI users.

    A browser exchanges the token in a login link for a session key, which it sends with all later
    requests.
    """

    @property
    def command(self) -> str:
        """The command that prints a login link."""

    @property
    def at(self) -> str:
        """The CLI option that selects this cluster, with a leading space.

        Empty if the option is unnecessary or unknown.
        """

    async def log_in(self, token: str, port: int) -> str | None:
        """Exchange a login token for a session key.

        Args:
            token: The token from the login link.
            port: The browser's source port.

        Returns:
            The session key, or None if the token is invalid or already used.

        Raises:
            ClientError: The token could not be verified.
        """

    def user_of(self, key: str, address: str) -> User | None:
        """Return the user for a session key sent from `address`.

        Returns None if the key is invalid or the user's access was revoked.
        """

    def cluster_for(self, user: User) -> Cluster:
        """Return a client that acts as the user, so that managers enforce the user's
        permissions.
        """

    def account_for(self, user: User) -> Account:
        """Return the account that meters the user's requests and enforces their limits."""

    async def attend(self, user: User, work: Awaitable[None]) -> None:
        """Run long-lived work, such as a stream, until it finishes or the user loses access."""


# The UI shows buttons only for actions that the user is allowed to perform.
#
# For nodes, the role alone decides. For services and stacks, the manager reports the user's
# permissions using the same rules that it enforces.

MINIMUM_ROLES: Mapping[str, UserRole] = {
    "deploy": UserRole.DEPLOYER,
    "rollback-stack": UserRole.DEPLOYER,
    "remove-stack": UserRole.DEPLOYER,
    "create-file": UserRole.DEPLOYER,
    "cancel-operation": UserRole.DEPLOYER,
    "remove-file": UserRole.DEPLOYER,
    "availability": UserRole.ADMIN,
    "label": UserRole.ADMIN,
    "start-operation": UserRole.ADMIN,
    "schedule-operation": UserRole.ADMIN,
    "role": UserRole.ADMIN,
}
"""The minimum role for each action that does not target a service. See `skep.ui.changes`."""

SERVICE_ACTIONS = (
    "scale",
    "resume",
    "pause",
    "start",
    "restart",
    "restart-service",
    "remove",
    "promote",
    "abort",
)
"""Actions that do not submit a new spec. Any user who can modify the service may perform them."""


def allowed_service_actions(service: Service, permissions: Permissions) -> tuple[str, ...]:
    """Return the actions a user can perform on a service, plus "output" if logs are readable."""
    actions = ["output"] if permissions.can_read_logs else []
    if not permissions.denial_reason:
        actions += SERVICE_ACTIONS
    if service.revision in permissions.revisions:
        actions.append("edit")
    if service.previous_revision in permissions.revisions:
        actions.append("rollback")
    return tuple(actions)


def allowed_actions(role: UserRole) -> tuple[str, ...]:
    """Return the actions that a role permits."""
    order = list(UserRole)
    return tuple(
        name for name, minimum in MINIMUM_ROLES.items() if order.index(role) >= order.index(minimum)
    )
