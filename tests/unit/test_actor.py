"""Tests for actors: mailbox policies, replies and sequential handling."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

import pytest

from skep.errors import Retryable
from skep.runtime.actor import Actor, InboxFull, Mailbox, Overflow, Reply
from skep.runtime.env import Env
from tests.support.simulated import in_simulation

# ---------------------------------------------------------------------------------------- mailbox


def test_full_mailbox_error_includes_its_name() -> None:
    mailbox: Mailbox[int] = Mailbox("scheduler", limit=2)
    mailbox.send(1)
    mailbox.send(2)
    with pytest.raises(InboxFull, match=r"scheduler: mailbox is full \(2 messages\)"):
        mailbox.send(3)
    assert (len(mailbox), mailbox.max_depth) == (2, 2)
    assert issubclass(InboxFull, Retryable)


def test_messages_are_taken_in_order() -> None:
    async def body(env: Env) -> None:
        mailbox: Mailbox[int] = Mailbox("m")
        for number in range(5):
            mailbox.send(number)
        assert [await mailbox.take() for _ in range(5)] == [0, 1, 2, 3, 4]

    in_simulation(body)


def test_coalescing_keeps_latest_message_at_original_position() -> None:
    async def body(env: Env) -> None:
        mailbox: Mailbox[tuple[str, int]] = Mailbox(
            "m", limit=2, overflow=Overflow.COALESCE, key=lambda message: message[0]
        )
        mailbox.send(("a", 1))
        mailbox.send(("b", 1))
        mailbox.send(("a", 2))
        with pytest.raises(InboxFull):
            mailbox.send(("c", 1))
        assert [await mailbox.take(), await mailbox.take()] == [("a", 2), ("b", 1)]
        mailbox.send(("a", 3))
        assert await mailbox.take() == ("a", 3)

    in_simulation(body)


def test_urgent_messages_are_taken_first_and_stay_urgent() -> None:
    async def body(env: Env) -> None:
        mailbox: Mailbox[str] = Mailbox(
            "m", overflow=Overflow.COALESCE, key=lambda message: message[0]
        )
        for message in ("a1", "b1", "c1"):
            mailbox.send(message)
        mailbox.send("c2", urgent=True)
        mailbox.send("b2", urgent=True)
        mailbox.send("c3")
        assert len(mailbox) == 3
        assert [await mailbox.take(), *mailbox.take_waiting(9)] == ["c3", "b2", "a1"]

    in_simulation(body)


def test_waiting_senders_lose_nothing_and_respect_the_limit() -> None:
    async def body(env: Env) -> None:
        mailbox: Mailbox[int] = Mailbox("m", limit=2, overflow=Overflow.WAIT)
        received: list[int] = []

        async def produce(begin: int) -> None:
            for number in range(begin, begin + 20):
                await mailbox.put(number)

        async def take() -> None:
            while len(received) < 60:
                received.append(await mailbox.take())
                if env.rng.random() < 0.3:
                    await env.clock.sleep(0.01)

        senders = [env.spawn(f"give {start}", produce(start)) for start in (0, 100, 200)]
        await env.clock.within(10.0, env.spawn("take", take()))
        assert all(sender.done() for sender in senders)
        assert sorted(received) == [*range(20), *range(100, 120), *range(200, 220)]
        for start in (0, 100, 200):
            assert [n for n in received if start <= n < start + 20] == list(
                range(start, start + 20)
            )
        assert mailbox.max_depth == 2

    in_simulation(body)


def test_nonblocking_send_to_full_waiting_mailbox_raises() -> None:
    async def body(env: Env) -> None:
        mailbox: Mailbox[int] = Mailbox("m", limit=1, overflow=Overflow.WAIT)
        await mailbox.put(1)
        with pytest.raises(InboxFull):
            mailbox.send(2)

    in_simulation(body)


@pytest.mark.slow
def test_canceled_waiters_neither_lose_messages_nor_hang() -> None:
    """Senders and receivers are canceled at random times, including just after they are woken."""

    async def body(env: Env) -> None:
        mailbox: Mailbox[int] = Mailbox("m", limit=1, overflow=Overflow.WAIT)
        sent: list[int] = []
        taken: list[int] = []

        async def produce(number: int) -> None:
            await mailbox.put(number)
            sent.append(number)

        async def take() -> None:
            taken.append(await mailbox.take())

        number = 0
        for _ in range(60):
            tasks = []
            for _ in range(3):
                number += 1
                tasks.append(env.spawn("give", produce(number)))
                tasks.append(env.spawn("take", take()))
            if env.rng.random() < 0.5:
                await env.clock.sleep(0.0)
            env.rng.choice(tasks).cancel()
            await env.clock.sleep(0.0)
            env.rng.choice(tasks).cancel()
            await env.clock.sleep(0.1)
            for task in tasks:
                # Senders wait only if the mailbox is full, and receivers only if it is empty.
                assert task.done() or len(mailbox) in (0, mailbox.limit)
                task.cancel()
            await env.clock.sleep(0.1)
            if len(mailbox):
                taken.append(await mailbox.take())
        # A sender that is canceled after its message was accepted still delivers that message.
        assert set(sent) <= set(taken)
        assert len(taken) == len(set(taken))

    in_simulation(body, range(30))


# ------------------------------------------------------------------------------------------ reply


@dataclass(frozen=True)
class DoubleRequest:
    number: int
    reply: Reply[int]


class Doubler(Actor[DoubleRequest]):
    """Replies with twice the number, after sleeping for that many seconds."""

    busy = 0

    async def handle(self, message: DoubleRequest) -> None:
        self.busy += 1
        assert self.busy == 1, "two messages at once"
        await self.env.clock.sleep(message.number)
        self.busy -= 1
        if message.number > 5:
            message.reply.fail(Retryable("too much"))
        message.reply.set(message.number * 2)


def _start_doubler(env: Env) -> Mailbox[DoubleRequest]:
    mailbox: Mailbox[DoubleRequest] = Mailbox("doubler")
    env.spawn("doubler", Doubler(env, mailbox).run())
    return mailbox


def _send(mailbox: Mailbox[DoubleRequest], number: int) -> Reply[int]:
    reply: Reply[int] = Reply()
    mailbox.send(DoubleRequest(number, reply))
    return reply


def test_reply_returns_result_or_raises_error() -> None:
    async def body(env: Env) -> None:
        mailbox = _start_doubler(env)
        assert await _send(mailbox, 2).wait() == 4
        with pytest.raises(Retryable, match="too much"):
            await _send(mailbox, 6).wait()

    in_simulation(body)


def test_late_reply_is_ignored() -> None:
    async def body(env: Env) -> None:
        mailbox = _start_doubler(env)
        started_at = env.now()
        for number in (3, 6):
            with pytest.raises(TimeoutError):
                await env.clock.within(1.0, _send(mailbox, number).wait())
        assert env.now() - started_at == 2.0
        await env.clock.sleep(20.0)
        assert await _send(mailbox, 1).wait() == 2

    in_simulation(body)


def test_an_actor_handles_one_message_at_a_time_and_in_order() -> None:
    async def body(env: Env) -> None:
        mailbox = _start_doubler(env)
        replies = [_send(mailbox, number) for number in (3, 1, 2)]
        started_at = env.now()
        assert [await reply.wait() for reply in replies] == [6, 2, 4]
        assert env.now() - started_at == 6.0

    in_simulation(body)


@dataclass
class EventLog:
    lines: list[str] = field(default_factory=list)


class Fragile(Actor[str]):
    def __init__(self, env: Env, mailbox: Mailbox[str], event_log: EventLog) -> None:
        super().__init__(env, mailbox)
        self.event_log = event_log

    async def started(self) -> None:
        self.event_log.lines.append("started")

    async def stopped(self) -> None:
        self.event_log.lines.append("stopped")

    async def handle(self, message: str) -> None:
        if message == "bad":
            raise ValueError(message)
        self.event_log.lines.append(message)


def test_stop_hook_runs_on_crash_and_on_cancellation() -> None:
    async def body(env: Env) -> None:
        mailbox: Mailbox[str] = Mailbox("m")
        event_log = EventLog()
        actor = Fragile(env, mailbox, event_log)
        for message in ("one", "bad", "two"):
            mailbox.send(message)
        with pytest.raises(ValueError):
            await actor.run()
        assert event_log.lines == ["started", "one", "stopped"]
        assert (actor.stats.handled, len(mailbox)) == (2, 1)
        second = env.spawn("again", Fragile(env, mailbox, event_log).run())
        await env.clock.sleep(1.0)
        second.cancel()
        await asyncio.wait((second,))
        assert event_log.lines[3:] == ["started", "two", "stopped"]

    in_simulation(body)
