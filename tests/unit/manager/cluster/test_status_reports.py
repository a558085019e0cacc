"""A manager sends its list of netproxies only while the leader has not confirmed it."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

from skep.api import codec
from skep.domain.base import NodeId
from skep.domain.messages.managers import ManagerReport, ManagerReportResponse
from skep.manager.cluster.leader.status import StatusReporter
from skep.manager.orchestration.endpoints.service import EndpointServer
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.orchestration.endpoints.servers import CLUSTER, FakeStore, follow


def test_list_is_sent_after_a_change_and_to_a_leader_that_does_not_confirm_it() -> None:
    async def run(env: Env) -> None:
        server, sent, confirms = EndpointServer(env, FakeStore(), CLUSTER), list[int](), True

        async def call(address: str, method: str, data: bytes, deadline_s: float) -> bytes:
            report = codec.decode(ManagerReport, data)
            assert report.endpoints is not None
            sent.append(len(report.netproxies))
            confirmed = report.endpoints.list_version if confirms else 0
            return codec.encode(ManagerReportResponse(term=1, list_version=confirmed))

        async def report_twice() -> list[int]:
            await asyncio.sleep(0.1)
            sent.clear()
            await reporter.handle("report")
            await reporter.handle("report")
            return sent

        leader = Mock(is_leader=False, call=call, lego_missing={}, releases={})
        reporter = StatusReporter(env, Mock(version=1), leader, server, NodeId("m2"))
        server.start()
        follow(env, server, "n1")
        assert await report_twice() == [1, 0]
        assert await report_twice() == [0, 0]
        follow(env, server, "n2")
        assert await report_twice() == [2, 0]
        # A manager of 0.4.0 has become the leader.
        confirms = False
        assert await report_twice() == [0, 2]
        assert len(reporter.mailbox), "the list must follow without delay"
        assert await report_twice() == [2, 2]

    in_simulation(run)
