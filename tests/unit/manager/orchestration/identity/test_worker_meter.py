"""Workers are charged for their calls, and never for their streams."""

from __future__ import annotations

import asyncio
from unittest import mock

from skep.domain.base import ClusterId
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.manager.orchestration.identity.meter import UserMeter


def test_a_worker_in_debt_waits_only_before_its_own_calls() -> None:
    now, delays = 100.0, list[float]()

    async def sleep(delay_s: float) -> None:
        nonlocal now
        now += delay_s
        delays.append(delay_s)

    async def work(duration_s: float) -> None:
        nonlocal now
        now += duration_s

    def act_as(name: str) -> None:
        identity = Identity(cluster_id=ClusterId("c1"), role=Role.WORKER, name=name)
        current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=1 << 62))

    async def run() -> None:
        meter = UserMeter(mock.Mock(now=lambda: now, clock=mock.Mock(sleep=sleep)))
        act_as("n1")
        await meter.charge(work(4.0), size=1)
        await meter.charge(work(1.0))
        act_as("n2")
        await meter.charge(work(0.0), size=1)
        assert not delays
        act_as("n1")
        await meter.charge(work(0.0), size=1)
        assert sum(delays) > 4.0

    asyncio.run(run())
