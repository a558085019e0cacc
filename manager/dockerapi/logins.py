"""`docker login`: whether a registry accepts a login. Clients keep it themselves, and send it with
the services that need it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from skep.domain.identity import current_caller
from skep.errors import CallError, Code
from skep.manager.authorization.core.permissions import limited_user
from skep.manager.dockerapi.context import Context
from skep.manager.dockerapi.core.registries import Attempt, Login, Outcome, login_of
from skep.manager.dockerapi.messages import Answer, Request, answer
from skep.manager.identity.fairness import Shares

# Registries answer within a second, and the Docker Hub asks for three requests.
DEADLINE_S = 10.0
# A refusal takes those who are limited this long, whatever its reason is: by the time they could
# find out which servers are there.
REFUSAL_S = 5.0
ATTEMPTS_LIMIT = 16
NO = "unauthorized: the registry doesn't accept this login, or gives the manager no answer"


class Logins:
    """See the module."""

    def __init__(self, context: Context, attempt: Attempt) -> None:
        self._context = context
        self._attempt = attempt
        self._places = Shares("logins", ATTEMPTS_LIMIT)

    def handlers(self) -> dict[str, Callable[[Request, str], Awaitable[Answer]]]:
        """Handlers by method and path."""
        return {"POST /auth": self._check}

    async def _check(self, request: Request, _: str) -> Answer:
        """Those who are limited to some stacks learn yes or no."""
        await self._context.allow("SetRegistry")
        login = login_of(request.object())
        is_limited = limited_user(self._context.tables, current_caller.get()) is not None
        clock = self._context.env.clock
        with self._places.place():
            began = clock.now()
            outcome = await self._outcome(
                login, REFUSAL_S if is_limited else DEADLINE_S, is_limited
            )
            if is_limited and not outcome.is_accepted:
                await clock.sleep(max(began + REFUSAL_S - clock.now(), 0.0))
        if outcome.is_accepted:
            return answer({"IdentityToken": "", "Status": "Login Succeeded"})
        if outcome.problem and not is_limited:
            raise CallError(Code.UNKNOWN, f"{login.server}: {outcome.problem}")
        return answer({"message": NO}, 401)

    async def _outcome(self, login: Login, within_s: float, is_limited: bool) -> Outcome:
        try:
            return await self._context.env.clock.within(
                within_s, self._attempt(login, not is_limited)
            )
        except TimeoutError:
            return Outcome(is_accepted=False, problem=f"no answer within {within_s:g} s")
