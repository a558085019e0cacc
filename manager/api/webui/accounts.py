"""Applies each user's permissions and resource limits to their web UI requests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from typing import TypeVar

from skep.domain.base import replace
from skep.domain.identity import Caller, IssuedIdentity
from skep.errors import BudgetExceeded
from skep.identity.certificates import read_caller
from skep.manager.api.webui.client import calling_as, connect
from skep.manager.api.webui.context import WebUiContext
from skep.ui.accounts import Account, LoginUrl

T = TypeVar("T")

# Work that takes longer is restarted in a child process. This applies to admins as well, because
# they view other users' specs.
INLINE_LIMIT_S = 0.1


class ManagerAccount(Account):
    """An `Account` that applies the manager's authorization and resource limits."""

    def __init__(self, context: WebUiContext, caller: Caller) -> None:
        self._env = context.env
        self._service = context.service
        self._sandbox = context.env.sandbox
        self._caller = caller

    def authorize(self, call: str) -> None:
        """Authorize a call for the user. Denials are recorded in the audit log."""
        assert self._service.authorize is not None
        with calling_as(self._caller):
            self._service.authorize(call)

    async def charge(self, work: Awaitable[T], size: int | None = None) -> T:
        """Run `work`, charging it to the same meter as the user's API calls."""
        with calling_as(self._caller):
            return await self._service.meter.charge(work, size)

    def hold_response(self, size: int) -> None:
        """Count an unread response against the same limit as the user's API responses."""
        with calling_as(self._caller):
            self._service.meter.hold_response_in_task(size)

    def build_response(self) -> AbstractAsyncContextManager[None]:
        """Limit the user's concurrent reads. Call this within `charge`, which sets the caller."""
        return self._service.meter.build_response("web UI reads")

    def hold_frame(self, size: int) -> AbstractContextManager[None]:
        """Like `hold_response`, for the duration of a block within `charge`."""
        return self._service.meter.hold_frame(size)

    async def parse(self, function: Callable[..., T], *arguments: object) -> T:
        """Run `function` in a child process, because a time limit alone would not bound memory."""
        with calling_as(self._caller):
            return await self._service.meter.run_isolated(function, *arguments)

    async def compute(self, function: Callable[..., T], *arguments: object) -> T:
        """Run `function` in this process, falling back to a child process if it takes too long.

        Starting a child takes a third of a second.
        """
        with calling_as(self._caller):
            await self._service.meter.wait()
        try:
            return self._sandbox.run_limited(INLINE_LIMIT_S, partial(function, *arguments))
        except BudgetExceeded:
            return await self.parse(function, *arguments)

    async def create_login_link(self, issued: IssuedIdentity, key: bytes) -> LoginUrl:
        """Request a link to this manager as the holder of a certificate that was just issued."""
        caller = replace(read_caller(issued.certificate), address=self._caller.address)
        link = await connect(self._env, self._service, caller).users.create_login_link()
        return LoginUrl(f"/#login={link.token}", link.lifetime_s)
