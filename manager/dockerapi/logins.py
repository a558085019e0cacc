"""The `docker login` endpoint, which checks whether a registry accepts credentials.

Clients store the credentials themselves and send them with the services that need them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from skep.domain.identity import current_caller
from skep.errors import CallError, Code
from skep.manager.authorization.core.permissions import limited_user
from skep.manager.dockerapi.context import Context
from skep.manager.dockerapi.core.registries import Attempt, Login, Outcome, login_of
from skep.manager.dockerapi.messages import Answer, Request, answer
from skep.manager.identity.fairness import Shares

# Registries respond within a second, and a Docker Hub login takes three requests.
DEADLINE_S = 10.0
# For stack-scoped users, every rejection takes this long, so that they cannot use timing to
# discover which servers exist.
REFUSAL_S = 5.0
ATTEMPTS_LIMIT = 16
NO = "unauthorized: the registry rejected the credentials or is not reachable from the manager"


class Logins:
    """Handlers for `docker login`."""

    def __init__(self, context: Context, attempt: Attempt) -> None:
        self._context = context
        self._attempt = attempt
        self._places = Shares("logins", ATTEMPTS_LIMIT)

    def handlers(self) -> dict[str, Callable[[Request, str], Awaitable[Answer]]]:
        """Return the handlers, keyed by method and path."""
        return {"POST /auth": self._check}

    async def _check(self, request: Request, _: str) -> Answer:
        """Verify credentials. Stack-scoped users are told only whether the login succeeded."""
        await self._context.allow("SetRegistry")
        credentials = login_of(request.object())
        is_limited = limited_user(self._context.tables, current_caller.get()) is not None
        clock = self._context.env.clock
        with self._places.place():
            started_at = clock.now()
            result = await self._outcome(
                credentials, REFUSAL_S if is_limited else DEADLINE_S, is_limited
            )
            if is_limited and not result.is_accepted:
                await clock.sleep(max(started_at + REFUSAL_S - clock.now(), 0.0))
        if result.is_accepted:
            return answer({"IdentityToken": "", "Status": "Login Succeeded"})
        if result.problem and not is_limited:
            raise CallError(Code.UNKNOWN, f"{credentials.server}: {result.problem}")
        return answer({"message": NO}, 401)

    async def _outcome(self, login: Login, within_s: float, is_limited: bool) -> Outcome:
        try:
            return await self._context.env.clock.within(
                within_s, self._attempt(login, not is_limited)
            )
        except TimeoutError:
            return Outcome(is_accepted=False, problem=f"no response within {within_s:g} s")
