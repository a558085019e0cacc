"""The `docker login` endpoint, which checks whether a registry accepts credentials.

Clients store the credentials themselves and send them with the services that need them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from skep.domain.fairness import ConcurrencyLimiter
from skep.domain.identity import current_caller
from skep.errors import CallError, Code
from skep.manager.api.dockerapi.context import Context
from skep.manager.api.dockerapi.core.registries import (
    LoginAttempt,
    LoginResult,
    RegistryCredentials,
    parse_credentials,
)
from skep.manager.api.dockerapi.messages import Request, Response, json_response
from skep.manager.workloads.authorization.core.permissions import limited_user

# Registries respond within a second, and a Docker Hub login takes three requests.
DEADLINE_S = 10.0
# For stack-scoped users, every rejection takes this long, so that they cannot use timing to
# discover which servers exist.
REJECTION_DELAY_S = 5.0
ATTEMPTS_LIMIT = 16
UNAUTHORIZED = (
    "unauthorized: the registry rejected the credentials or is not reachable from the manager"
)


class LoginHandlers:
    """Handlers for `docker login`."""

    def __init__(self, context: Context, attempt: LoginAttempt) -> None:
        self._context = context
        self._attempt = attempt
        self._limiter = ConcurrencyLimiter("logins", ATTEMPTS_LIMIT)

    def handlers(self) -> dict[str, Callable[[Request, str], Awaitable[Response]]]:
        """Return the handlers, keyed by method and path."""
        return {"POST /auth": self._login}

    async def _login(self, request: Request, _: str) -> Response:
        """Verify credentials. Stack-scoped users are told only whether the login succeeded."""
        await self._context.authorize("SetRegistry")
        credentials = parse_credentials(request.object())
        is_limited = limited_user(self._context.tables, current_caller.get()) is not None
        clock = self._context.env.clock
        with self._limiter.acquire():
            started_at = clock.now()
            result = await self._attempt_with_timeout(
                credentials, REJECTION_DELAY_S if is_limited else DEADLINE_S, is_limited
            )
            if is_limited and not result.is_accepted:
                await clock.sleep(max(started_at + REJECTION_DELAY_S - clock.now(), 0.0))
        if result.is_accepted:
            return json_response({"IdentityToken": "", "Status": "Login Succeeded"})
        if result.problem and not is_limited:
            raise CallError(Code.UNKNOWN, f"{credentials.server}: {result.problem}")
        return json_response({"message": UNAUTHORIZED}, 401)

    async def _attempt_with_timeout(
        self, login: RegistryCredentials, timeout_s: float, is_limited: bool
    ) -> LoginResult:
        try:
            return await self._context.env.clock.within(
                timeout_s, self._attempt(login, not is_limited)
            )
        except TimeoutError:
            return LoginResult(is_accepted=False, problem=f"no response within {timeout_s:g} s")
