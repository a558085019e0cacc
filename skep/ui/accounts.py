"""Per-user accounting for web UI requests, which prevents any user from blocking a manager."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import NamedTuple, TypeVar, TypeVarTuple

from skep.domain.identity import IssuedIdentity

Arguments = TypeVarTuple("Arguments")
T = TypeVar("T")


class LoginUrl(NamedTuple):
    """A single-use link to the web UI. A path is relative to this server."""

    url: str
    lifetime_s: int


class Account:
    """Authorizes and meters one user's requests.

    This base class sets no limits. It is used by `skep ui`, which runs on the user's own machine.
    """

    def authorize(self, call: str) -> None:
        """Raise CallError unless the user's role permits an API call."""

    async def charge(self, work: Awaitable[T], size: int | None = None) -> T:
        """Await `work` and charge it to the user. See `skep.runtime.env.Meter.charge`."""
        return await work

    def hold_response(self, size: int) -> None:
        """Count a buffered response against the user's memory budget.

        See `skep.runtime.env.Meter.hold_response_in_task`.
        """

    def build_response(self) -> AbstractAsyncContextManager[None]:
        """Wait until a large response may be built. See `skep.runtime.env.Meter.build_response`."""
        return nullcontext()

    def hold_frame(self, size: int) -> AbstractContextManager[None]:
        """Count a WebSocket message against the user's memory budget while it is being sent."""
        return nullcontext()

    async def parse(self, function: Callable[..., T], *arguments: object) -> T:
        """Run a pure function on an untrusted file. See `skep.runtime.env.Sandbox.run_isolated`."""
        return function(*arguments)

    async def compute(self, function: Callable[..., T], *arguments: object) -> T:
        """Run a pure function that is usually fast but can be slow for a large spec."""
        return function(*arguments)

    async def create_login_link(self, issued: IssuedIdentity, key: bytes) -> LoginUrl | None:
        """Request a link as the holder of credentials that this request has just been issued.

        Returns None if the server cannot act as another user. Raises ClientError or OSError.
        """
        return None


current_account: ContextVar[Account] = ContextVar("current_account")
"""The account of the current request."""


async def parse(function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Call `Account.parse` on the current request's account."""
    return await current_account.get(Account()).parse(function, *arguments)


async def compute(function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Call `Account.compute` on the current request's account."""
    return await current_account.get(Account()).compute(function, *arguments)
