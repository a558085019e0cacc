"""The limits and the pace of held connections, and idle detection."""

from __future__ import annotations

import asyncio

import pytest

from skep.domain.base import SECOND_NS, NodeId, ServiceId, TaskId, replace
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints
from skep.domain.messages.sleep import SleepSettings
from skep.netproxy.sleep import gate as gates
from skep.netproxy.sleep.core.idle import IdleTimer, Sample
from skep.netproxy.sleep.gate import Gate
from skep.runtime.env import Env
from tests.support.simulated import in_simulation

SETTINGS = SleepSettings(idle_timeout_ns=SECOND_NS, wake_timeout_ns=10 * SECOND_NS)
ASLEEP = ServiceEndpoints(service_id=ServiceId("s"), name="web", routed=(80,), sleep=SETTINGS)
AWAKE = replace(ASLEEP, endpoints=(Endpoint(task_id=TaskId("t"), node_id=NodeId("n"), address=""),))


class Server:
    is_listening = False
    connecting = peak = 0

    async def dial(self, task: Endpoint) -> None:
        if not self.is_listening:
            raise ConnectionRefusedError
        self.connecting += 1
        self.peak = max(self.peak, self.connecting)
        await asyncio.sleep(0.01)
        self.connecting -= 1


def test_holding_lasts_until_the_task_listens_and_the_backlog_is_released() -> None:
    async def scenario(env: Env) -> None:
        gate, server = Gate(env, ASLEEP, lambda: None), Server()
        clients = asyncio.gather(*(gate.connect(None, 80, server.dial) for _ in range(100)))
        await asyncio.sleep(1.0)
        gate.update(AWAKE)
        await asyncio.sleep(1.0)
        server.is_listening = True
        await asyncio.sleep(0.15)
        assert (0 < gate.held < 100, gate.is_holding) == (True, True)
        await clients
        assert (server.peak, gate.is_holding) == (gates.CONCURRENT_ATTEMPTS, False)

    in_simulation(scenario)


def test_connections_are_limited_in_number_and_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gates, "HELD_LIMIT", 40)

    async def scenario(env: Env) -> None:
        gate, clients = Gate(env, ASLEEP, lambda: None), []
        # A port scan leaves room for the declared port.
        for ports, held in ((range(100, 150), gates.UNDECLARED_PORTS_LIMIT), ([80] * 10, 40)):
            attempts = (gate.connect(None, port, Server().dial) for port in ports)
            clients.append(asyncio.gather(*attempts, return_exceptions=True))
            await asyncio.sleep(1.0)
            assert gate.held == held
        await asyncio.gather(*clients)
        assert gate.outcomes == {"rejected": 20, "timed_out": 40}
        assert (gate.activity.has_timed_out, gate.activity.is_waiting) == (True, False)

    in_simulation(scenario)


QUIET, OPEN = Sample(), Sample(connections=frozenset("a"))


@pytest.mark.parametrize(
    ("samples", "is_idle"),
    [
        ([QUIET] * 4, True),
        ([QUIET] * 3, False),
        ([QUIET, OPEN, QUIET, QUIET], True),  # A health check.
        ([QUIET, QUIET, QUIET, OPEN], False),
        ([OPEN, OPEN, QUIET, QUIET, QUIET], False),
        ([QUIET, Sample(1), Sample(1), Sample(1)], False),
        ([QUIET, None, QUIET, QUIET, QUIET], False),
    ],
)
def test_idle_time_needs_consecutive_samples(samples: list[Sample | None], is_idle: bool) -> None:
    timer = IdleTimer()
    for now, sample in enumerate(samples):
        timer.record(now, sample)
    assert timer.is_idle(3.0) is is_idle
