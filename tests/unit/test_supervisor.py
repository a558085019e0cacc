"""Tests for the supervisor: restarts with backoff, escalation, and shutdown order."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Iterator

import pytest

from skep.runtime.actor import Actor, Mailbox
from skep.runtime.env import Env
from skep.runtime.supervisor import RESTART_LIMIT, RESTART_WINDOW_S, Child, Supervisor
from tests.support.simulated import in_simulation


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


class Worker(Actor[object]):
    """Records its actions. Raises messages that are exceptions, and awaits messages that are
    futures.
    """

    def __init__(self, env: Env, mailbox: Mailbox[object], events: list[object]) -> None:
        super().__init__(env, mailbox)
        self.events = events

    async def started(self) -> None:
        self.events.append(f"{self.mailbox.name} started")

    async def stopped(self) -> None:
        self.events.append(f"{self.mailbox.name} stopped")

    async def handle(self, message: object) -> None:
        self.events.append(message)
        if isinstance(message, Exception):
            raise message
        if asyncio.isfuture(message):
            await message


def _child(env: Env, name: str, events: list[object]) -> Child:
    mailbox: Mailbox[object] = Mailbox(name)
    return Child(name, mailbox, lambda: Worker(env, mailbox, events))


def _fail_on_escalation(error: BaseException) -> None:
    raise AssertionError(f"escalated: {error!r}")


def test_restart_neither_loses_nor_repeats_messages() -> None:
    async def body(env: Env) -> None:
        events: list[object] = []
        child = _child(env, "a", events)
        supervisor = Supervisor(env, "s", (child,), _fail_on_escalation)
        supervisor.start()
        bad = ValueError("bad")
        sent: list[object] = [1, 2, bad, 3, bad, 4]
        for message in sent:
            child.mailbox.send(message)
            if env.rng.random() < 0.3:
                await env.clock.sleep(0.01)
        await env.clock.sleep(1.0)
        assert [line for line in events if not isinstance(line, str)] == sent
        assert supervisor.restarts == {"a": 2}
        await supervisor.stop()

    in_simulation(body)


def test_restarts_back_off_and_then_escalate() -> None:
    async def body(env: Env) -> None:
        events: list[object] = []
        escalated: list[BaseException] = []
        start_times: list[float] = []

        class Doomed(Worker):
            async def started(self) -> None:
                start_times.append(env.now())
                raise OSError(f"life {len(start_times)}")

        mailbox: Mailbox[object] = Mailbox("a")
        child = Child("a", mailbox, lambda: Doomed(env, mailbox, events))
        supervisor = Supervisor(env, "s", (child, _child(env, "b", events)), escalated.append)
        supervisor.start()
        await env.clock.sleep(30.0)
        gaps = [round(b - a, 6) for a, b in itertools.pairwise(start_times)]
        assert gaps == [0.05, 0.1, 0.2, 0.4, 0.8]
        assert [str(error) for error in escalated] == [f"life {RESTART_LIMIT + 1}"]
        # The other children keep running until the supervisor is stopped.
        assert "b stopped" not in events
        await supervisor.stop()
        assert "b stopped" in events

    in_simulation(body)


def test_infrequent_crashes_never_escalate() -> None:
    async def body(env: Env) -> None:
        events: list[object] = []
        child = _child(env, "a", events)
        supervisor = Supervisor(env, "s", (child,), _fail_on_escalation)
        supervisor.start()
        for _ in range(4 * RESTART_LIMIT):
            child.mailbox.send(ValueError("now and then"))
            await env.clock.sleep(RESTART_WINDOW_S / RESTART_LIMIT + 1.0)
        assert supervisor.restarts == {"a": 4 * RESTART_LIMIT}
        await supervisor.stop()

    in_simulation(body)


def test_children_stop_sequentially_in_reverse_order() -> None:
    async def body(env: Env) -> None:
        events: list[object] = []

        class Slow(Worker):
            async def stopped(self) -> None:
                await env.clock.sleep(1.0)
                await super().stopped()

        mailbox: Mailbox[object] = Mailbox("b")
        children = (
            _child(env, "a", events),
            Child("b", mailbox, lambda: Slow(env, mailbox, events)),
            _child(env, "c", events),
        )
        supervisor = Supervisor(env, "s", children, _fail_on_escalation)
        supervisor.start()
        await env.clock.sleep(1.0)
        assert sorted(map(str, events)) == ["a started", "b started", "c started"]
        await supervisor.stop()
        assert events[3:] == ["c stopped", "b stopped", "a stopped"]
        await supervisor.stop()
        assert len(events) == 6

    in_simulation(body)


def test_stuck_child_does_not_block_shutdown() -> None:
    async def body(env: Env) -> None:
        events: list[object] = []

        class Stubborn(Worker):
            async def stopped(self) -> None:
                await env.clock.sleep(60.0)

        mailbox: Mailbox[object] = Mailbox("b")
        children = (
            _child(env, "a", events),
            Child("b", mailbox, lambda: Stubborn(env, mailbox, events)),
        )
        supervisor = Supervisor(env, "s", children, _fail_on_escalation)
        supervisor.start()
        await env.clock.sleep(1.0)
        started_at = env.now()
        await supervisor.stop()
        assert env.now() - started_at == 5.0
        assert events[-1] == "a stopped"

    in_simulation(body)


def test_actor_that_fails_while_stopping_is_not_restarted() -> None:
    async def body(env: Env) -> None:
        events: list[object] = []

        class Clumsy(Worker):
            async def stopped(self) -> None:
                raise OSError("could not close")

        mailbox: Mailbox[object] = Mailbox("a")
        child = Child("a", mailbox, lambda: Clumsy(env, mailbox, events))
        supervisor = Supervisor(env, "s", (child,), _fail_on_escalation)
        supervisor.start()
        await env.clock.sleep(1.0)
        started_at = env.now()
        await supervisor.stop()
        assert env.now() == started_at
        assert supervisor.restarts == {"a": 0}

    in_simulation(body)


def test_internal_cancellation_is_treated_as_a_crash() -> None:
    """An actor must be restarted if a future that it awaits is canceled elsewhere."""

    async def body(env: Env) -> None:
        events: list[object] = []
        child = _child(env, "a", events)
        supervisor = Supervisor(env, "s", (child,), _fail_on_escalation)
        supervisor.start()
        foreign: asyncio.Future[None] = asyncio.Future()
        child.mailbox.send(foreign)
        await env.clock.sleep(1.0)
        foreign.cancel()
        child.mailbox.send("after")
        await env.clock.sleep(1.0)
        assert events[-1] == "after"
        assert supervisor.restarts == {"a": 1}
        await supervisor.stop()

    in_simulation(body)
