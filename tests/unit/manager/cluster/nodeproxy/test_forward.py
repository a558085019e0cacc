"""Forwarded connections between a client and a task's node on a simulated network."""

from __future__ import annotations

from unittest import mock

import pytest

from skep.client import connect
from skep.client.forwarding import Connection
from skep.runtime.channel_pool import IDLE_LIMIT_S
from skep.runtime.env import Channel
from tests.unit.manager.cluster.nodeproxy.proxying import M2, Harness, run_scenario


async def use_and_close(connection: Connection) -> None:
    await connection.send(b"ping")
    assert await connection.receive() == b"ping"
    await connection.close()


@pytest.mark.parametrize("relay", ["worker", "follower"])
def test_forwarded_connections_reuse_idle_channels(relay: str) -> None:
    """With a new channel each, they would use up the machine's ephemeral ports."""

    async def body(harness: Harness) -> None:
        env = harness.worker if relay == "worker" else harness.execs[1].env
        create = env.transport.channel
        channels: list[mock.Mock] = []

        def record(address: str) -> Channel:
            channels.append(mock.Mock(wraps=create(address)))
            return channels[-1]

        with mock.patch.object(env.transport, "channel", record):
            async with connect([M2], env=harness.env) as cluster:
                for _ in range(3):
                    await use_and_close(await cluster.tasks.connect("t1", 80))
                    await env.clock.sleep(IDLE_LIMIT_S / 2)
                assert [channel.close.call_count for channel in channels] == [0]

                # A channel that is in use is neither shared nor closed.
                lasting = await cluster.tasks.connect("t1", 80)
                await use_and_close(await cluster.tasks.connect("t1", 80))
                await env.clock.sleep(IDLE_LIMIT_S * 2)
                assert [channel.close.call_count for channel in channels] == [0, 1]

                await use_and_close(lasting)
                await env.clock.sleep(IDLE_LIMIT_S * 2)
                assert [channel.close.call_count for channel in channels] == [1, 1]

    run_scenario(body)
