"""Tests for tracking the last leader response, using the machine's own clock."""

from __future__ import annotations

import asyncio
import math

import pytest

from skep.runtime.env import Env
from skep.worker.session.leader_contact import FILE_LIMIT_BYTES, PATH, LeaderContact
from tests.sim.environment.world import World, simulate
from tests.support.simulated import in_simulation


def about(seconds: float) -> object:
    return pytest.approx(seconds, abs=0.01)


def test_silence_is_measured_from_when_acknowledged_heartbeat_was_sent() -> None:
    async def body(env: Env) -> None:
        contact = LeaderContact(env)
        assert contact.silent_s() == math.inf
        contact.record_sent(1)
        await asyncio.sleep(3.0)
        contact.record_sent(2)
        contact.record_ack(1)
        assert contact.silent_s() == about(3.0)
        contact.record_ack(7)
        assert contact.silent_s() == about(3.0)
        contact.record_ack(2)
        assert contact.silent_s() == about(0.0)

    in_simulation(body, range(1))


def test_last_contact_survives_agent_restart_but_not_reboot() -> None:
    async def scenario(world: World) -> None:
        node = world.node("node")
        before = LeaderContact(node.boot())
        before.record_sent(1)
        before.record_ack(1)
        before.start_persisting()
        await asyncio.sleep(2.0)
        before.record_sent(2)
        before.record_ack(2)
        node.crash()
        await asyncio.sleep(5.0)
        env = node.boot()
        assert LeaderContact(env).silent_s() == about(5.0)
        env.disk.open(PATH).append(b"\n99")
        assert LeaderContact(env).silent_s() == about(5.0)
        env.disk.open(PATH).append(b"\n9999999.000\n")
        assert LeaderContact(env).silent_s() == math.inf

    simulate("test", scenario, 1)


def test_contact_file_stays_small() -> None:
    async def body(env: Env) -> None:
        contact = LeaderContact(env)
        contact.start_persisting()
        for number in range(FILE_LIMIT_BYTES // 8):
            contact.record_sent(number)
            contact.record_ack(number)
        assert len(env.disk.read(PATH) or b"") <= FILE_LIMIT_BYTES + 20
        assert LeaderContact(env).silent_s() == about(0.0)

    in_simulation(body, range(1))
