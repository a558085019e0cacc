"""Web UI users: authentication, and the actions available to each user."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Protocol

from skep.client import Cluster
from skep.domain.base import Struct
from skep.domain.identity import Caller
from skep.domain.rows.users import UserRole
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


def list_hidden_pages(role: UserRole) -> tuple[str, ...]:
    """Return the pages whose data a role may not read, which the navigation omits."""
    return () if role is UserRole.ADMIN else ("/notifications", "/users")
