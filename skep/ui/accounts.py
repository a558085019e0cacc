"""Where the web UI does a user's work. On a manager, that work must not block the event loop."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import TypeVar, TypeVarTuple

Arguments = TypeVarTuple("Arguments")
T = TypeVar("T")


class Account:
    """Does one user's work. This base class sets no limits, which suits `skep ui`: there, users
    spend the time of their own machine."""

    def authorize(self, call: str) -> None:
        """Raise CallError unless the user's role permits an API call."""

    async def charge(self, work: Awaitable[T], size: int | None = None) -> T:
        """See `skep.runtime.env.Meter.charge`."""
        return await work

    def hold_response(self, size: int) -> None:
        """See `skep.runtime.env.Meter.hold_response_in_task`."""

    async def parse(self, function: Callable[..., T], *arguments: object) -> T:
        """Call a pure function on a user's file; see `skep.runtime.env.Sandbox.run_isolated`."""
        return function(*arguments)

    async def compute(self, function: Callable[..., T], *arguments: object) -> T:
        """Call a pure function that is usually fast, but whose time grows with a spec."""
        return function(*arguments)


current_account: ContextVar[Account] = ContextVar("current_account")
"""The account of the request that is being served."""


async def parse(function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """`Account.parse` for the current request."""
    return await current_account.get(Account()).parse(function, *arguments)


async def compute(function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """`Account.compute` for the current request."""
    return await current_account.get(Account()).compute(function, *arguments)
