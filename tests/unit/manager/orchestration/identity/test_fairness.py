"""Tests that one user cannot exhaust shared resources such as streams and log readers."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from typing import Any, cast

import pytest

from skep.domain.base import replace
from skep.domain.fairness import ConcurrencyLimiter, RateLimiter
from skep.domain.identity import Role, current_caller
from skep.domain.rows.users import Quota
from skep.errors import CallError
from skep.manager.orchestration.identity import authorizer
from tests.unit.manager.orchestration.identity.callers import (
    ROWS,
    USERS,
    VALID_CALLERS,
    Manager,
    caller,
)


def acquire_all(limiter: ConcurrencyLimiter, held: ExitStack, role: Role, name: str) -> int:
    """Acquire slots as a user until the limiter rejects one, and return their count."""
    current_caller.set(caller(role, name))
    before = limiter.in_use
    try:
        while True:
            held.enter_context(limiter.acquire())
    except CallError:
        return limiter.in_use - before


def test_greedy_user_leaves_slots_for_others() -> None:
    limiter = ConcurrencyLimiter("readers of logs", 64)
    with ExitStack() as held:
        assert acquire_all(limiter, held, Role.DEPLOYER, "dora") == 28
        assert acquire_all(limiter, held, Role.DEPLOYER, "eve") == 14
        assert acquire_all(limiter, held, Role.VIEWER, "vera") == 7
        assert acquire_all(limiter, held, Role.ADMIN, "adam") == 64 - 28 - 14 - 7
    assert limiter.in_use == 0


def test_writes_are_rate_limited_per_user() -> None:
    limiter, now, mib = RateLimiter(), 1000.0, 1024**2
    dora = caller(Role.DEPLOYER, "dora")
    assert [limiter.reserve(dora, now, mib) for _ in range(8)] == [0, 0, 0, 0, 0, 1, 2, 3]
    limiter.reserve(dora, now, mib)
    with pytest.raises(CallError, match="dora exceeded the write rate limit of 1024 KiB/s"):
        limiter.reserve(dora, now, 1)
    assert limiter.reserve(dora, now + 20, mib) == 0
    for role, name in ((Role.DEPLOYER, "eve"), (Role.ADMIN, "adam")):
        assert limiter.reserve(caller(role, name), now, mib) == 0


def test_open_streams_are_limited_per_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authorizer, "REJECTION_DELAY_S", 0.0)

    async def test() -> None:
        manager = Manager(*ROWS)
        dora = next(user for user in USERS if user.id == "dora")
        manager.write(replace(dora, quota=Quota(streams=2)))
        done = asyncio.Event()

        async def stream(who: str) -> None:
            current_caller.set(VALID_CALLERS[who])
            await manager.authorizer.guard(lambda _: cast(Any, done.wait()))(cast(Any, None))

        held = [asyncio.ensure_future(stream("deployer")) for _ in range(2)]
        await asyncio.sleep(0)
        with pytest.raises(CallError, match="has 2 open streams on this manager"):
            await stream("deployer")
        held += [asyncio.ensure_future(stream(who)) for who in ("viewer", "admin", "admin")]
        await asyncio.sleep(0)
        done.set()
        await asyncio.gather(*held)
        await stream("deployer")

    asyncio.run(test())
