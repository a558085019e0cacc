"""Runs the web UI's work for a user within that user's limits."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from skep.domain.identity import Caller
from skep.errors import BudgetExceeded
from skep.manager.webui.client import calling_as
from skep.manager.webui.context import PageContext
from skep.ui.accounts import Account

T = TypeVar("T")

# Work that needs more is restarted in a child process. This applies to admins as well, because they
# view other users' specs.
INLINE_LIMIT_S = 0.1


class ManagerAccount(Account):
    """See `skep.ui.accounts.Account`."""

    def __init__(self, context: PageContext, caller: Caller) -> None:
        self._service = context.service
        self._sandbox = context.env.sandbox
        self._caller = caller

    def authorize(self, call: str) -> None:
        """Denials appear in the audit log."""
        assert self._service.authorize is not None
        with calling_as(self._caller):
            self._service.authorize(call)

    async def charge(self, work: Awaitable[T], size: int | None = None) -> T:
        """Use the same meter as the manager's API."""
        with calling_as(self._caller):
            return await self._service.meter.charge(work, size)

    def hold_response(self, size: int) -> None:
        """Unread responses count together with those of the API."""
        with calling_as(self._caller):
            self._service.meter.hold_response_in_task(size)

    async def parse(self, function: Callable[..., T], *arguments: object) -> T:
        """Always use a child process: a time limit would not bound the memory."""
        with calling_as(self._caller):
            return await self._service.meter.run_isolated(function, *arguments)

    async def compute(self, function: Callable[..., T], *arguments: object) -> T:
        """Try it in this process first: a child takes a third of a second to start."""
        with calling_as(self._caller):
            await self._service.meter.wait()
        try:
            return self._sandbox.run_limited(INLINE_LIMIT_S, partial(function, *arguments))
        except BudgetExceeded:
            return await self.parse(function, *arguments)
