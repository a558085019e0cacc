"""Tests for how a worker finds the leader, maintains its session, and closes it."""

from __future__ import annotations

import random

from skep.domain.address import KnownManagers
from skep.domain.base import ClusterId, NodeId, SessionId, replace
from skep.domain.messages.session import (
    SESSION_FORMAT,
    Heartbeat,
    LeaderMessage,
    ManagerAddresses,
    RegisterRequest,
    RegisterResponse,
    StatusesStored,
    WorkerMessage,
)
from skep.domain.rows.nodes import NodeDescription, NodeRole
from skep.manager.orchestration.dispatcher.core.liveness import GRACE_S
from skep.worker.core.events import (
    LeaveSession,
    MessageReceived,
    RaiseTerm,
    SessionClosed,
    SessionOpened,
)
from skep.worker.core.session import (
    INVITATION_TIMEOUT_S,
    MAX_BACKOFF_S,
    REGISTER_DEADLINE_S,
    AgentStarted,
    Connect,
    Connected,
    DatagramAcknowledged,
    DescriptionChanged,
    Disconnect,
    Disconnected,
    FrameReceived,
    Invited,
    KeepStandby,
    Phase,
    Queued,
    RecordHeartbeatAck,
    SaveManagers,
    Send,
    SendDatagram,
    SessionCore,
    SessionEffect,
    SetTimer,
    TimerFired,
    UseDatagrams,
)

HELLO = RegisterRequest(
    format=SESSION_FORMAT,
    cluster_id=ClusterId("c"),
    node_id=NodeId("w1"),
    name="w1",
    role=NodeRole.WORKER,
    description=NodeDescription(hostname="w1"),
)
S1 = SessionId("s1")
BEAT_S = 2.0


class FirstManager(random.Random):
    """A random generator that always picks the first manager and the longest delay."""

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        return 0

    def uniform(self, a: float, b: float) -> float:
        return b


def session(*managers: str) -> SessionCore:
    return SessionCore(HELLO, KnownManagers(managers or ("m1", "m2")), FirstManager())


def register_response(term: int = 1, *, format_: int = SESSION_FORMAT) -> LeaderMessage:
    return LeaderMessage(
        registered=RegisterResponse(
            format=format_, session_id=S1, term=term, heartbeat_period_ns=int(BEAT_S * 1e9)
        )
    )


def in_session(term: int = 1) -> SessionCore:
    core = session()
    core.step(0.0, AgentStarted(0))
    core.step(0.0, Connected(core.connection))
    core.step(0.0, FrameReceived(core.connection, register_response(term)))
    assert core.phase is Phase.IN_SESSION
    return core


def send_heartbeat(number: int) -> Send:
    return Send(WorkerMessage(heartbeat=Heartbeat(number=number)))


def addresses(effects: list[SessionEffect]) -> list[str]:
    return [effect.address for effect in effects if isinstance(effect, Connect)]


def test_nothing_happens_before_the_agent_has_started() -> None:
    core = session()
    assert core.step(100.0, TimerFired(100.0)) == []
    assert core.step(0.0, RaiseTerm(3)) == []


def test_worker_connects_and_registers() -> None:
    core = session()
    [connect, tick] = core.step(0.0, AgentStarted(7))
    assert isinstance(connect, Connect)
    assert (connect.address, tick) == ("m1", SetTimer(REGISTER_DEADLINE_S))
    [send, _] = core.step(1.0, Connected(connect.connection))
    assert isinstance(send, Send)
    assert send.message.register is not None
    assert send.message.register.highest_term == 7
    assert core.step(1.5, FrameReceived(connect.connection, register_response(7))) == [
        SessionOpened(S1, 7),
        SetTimer(1.5),
    ]
    core.check_invariants()


def test_the_first_heartbeat_is_sent_at_once_and_then_one_per_period() -> None:
    core = in_session()
    assert core.step(0.0, TimerFired(0.0)) == [send_heartbeat(1), SetTimer(2.0)]
    assert core.step(1.0, TimerFired(1.0)) == []
    core.step(1.0, FrameReceived(core.connection, LeaderMessage(heartbeat=Heartbeat(number=1))))
    assert core.step(2.0, TimerFired(2.0)) == [send_heartbeat(2), SetTimer(4.0)]


def test_description_change_opens_new_session_with_same_leader() -> None:
    description = NodeDescription(hostname="w1", attributes=(("a", "b"),))
    core = in_session()
    [disconnect, closed, connect, _] = core.step(3.0, DescriptionChanged(description))
    assert isinstance(disconnect, Disconnect)
    assert isinstance(closed, SessionClosed)
    assert isinstance(connect, Connect)
    assert connect.address == "m1"
    [send, _] = core.step(3.1, Connected(connect.connection))
    assert isinstance(send, Send)
    assert send.message.register is not None
    assert send.message.register.description == description
    core.check_invariants()


def test_description_change_before_registration_is_included() -> None:
    description = NodeDescription(hostname="w1", attributes=(("a", "b"),))
    core = session()
    assert core.step(0.0, DescriptionChanged(description)) == []
    [connect, _] = core.step(0.0, AgentStarted(0))
    assert isinstance(connect, Connect)
    assert core.step(0.1, DescriptionChanged(description)) == []
    [send, _] = core.step(0.2, Connected(connect.connection))
    assert isinstance(send, Send)
    assert send.message.register is not None
    assert send.message.register.description == description


def test_two_missed_heartbeats_close_session() -> None:
    core = in_session()
    for now in (0.0, 2.0):
        assert core.step(now, TimerFired(now))[0] == send_heartbeat(int(now / 2) + 1)
    assert core.step(4.0, TimerFired(4.0)) == [
        Disconnect("m1 missed 2 heartbeats", is_lost=True),
        SessionClosed(),
        SetTimer(4.1),
    ]


def test_unresponsive_manager_is_not_retried_next() -> None:
    """A suspended process still accepts connections, so retrying it would waste another timeout."""
    for seed in range(20):
        core = SessionCore(HELLO, KnownManagers(("m1", "m2", "m3")), random.Random(seed))
        core.step(0.0, AgentStarted(0))
        unresponsive = core.address
        core.step(REGISTER_DEADLINE_S, TimerFired(REGISTER_DEADLINE_S))
        core.step(100.0, TimerFired(100.0))
        assert core.phase is Phase.CONNECTING
        assert core.address != unresponsive


def test_a_suspended_worker_keeps_its_session() -> None:
    core = in_session()
    core.step(0.0, TimerFired(0.0))
    assert core.step(60.0, TimerFired(60.0)) == [send_heartbeat(2), SetTimer(62.0)]


def test_messages_go_to_the_agent() -> None:
    core = in_session()
    stored = LeaderMessage(stored=StatusesStored(number=3))
    assert core.step(1.0, FrameReceived(core.connection, stored)) == [MessageReceived(S1, stored)]


def test_events_of_an_earlier_connection_are_ignored() -> None:
    core = in_session()
    old = core.connection
    core.step(1.0, Disconnected(old, "gone"))
    core.step(1.1, TimerFired(1.1))
    assert core.step(1.2, FrameReceived(old, register_response())) == []
    assert core.step(1.2, Connected(old)) == []
    assert core.step(1.2, Disconnected(old, "gone")) == []


def test_a_redirect_to_the_leader_is_followed_at_once() -> None:
    core = session()
    core.step(0.0, AgentStarted(0))
    effects = core.step(0.1, Disconnected(core.connection, "not the leader", "m7"))
    assert addresses(effects) == ["m7"]


def test_redirect_loop_causes_backoff() -> None:
    core = session()
    core.step(0.0, AgentStarted(0))
    for leader in ("m2", "m1", "m2"):
        effects = core.step(0.1, Disconnected(core.connection, "not me", leader))
        assert addresses(effects) == [leader]
    effects = core.step(0.1, Disconnected(core.connection, "not me", "m1"))
    assert effects == [Disconnect("not me"), SetTimer(0.2)]


def test_redirect_to_same_manager_causes_backoff() -> None:
    core = session()
    core.step(0.0, AgentStarted(0))
    effects = core.step(0.1, Disconnected(core.connection, "not yet", "m1"))
    assert effects == [Disconnect("not yet"), SetTimer(0.2)]


def test_managers_are_tried_round_robin_with_backoff() -> None:
    core = session()
    tried = addresses(core.step(0.0, AgentStarted(0)))
    now, delays = 0.0, []
    for _ in range(7):
        [_, tick] = core.step(now, Disconnected(core.connection, "refused"))
        assert isinstance(tick, SetTimer)
        delays.append(round(tick.due - now, 3))
        now = tick.due
        tried += addresses(core.step(now, TimerFired(now)))
    assert tried == ["m1", "m2"] * 4
    assert delays == [0.1, 0.2, 0.4, 0.8, 1.6, MAX_BACKOFF_S, MAX_BACKOFF_S]


def test_jittered_backoff_stays_within_bounds() -> None:
    core = SessionCore(HELLO, KnownManagers(("m1",)), random.Random(1))
    core.step(0.0, AgentStarted(0))
    for _ in range(50):
        [_, tick] = core.step(0.0, Disconnected(core.connection, "refused"))
        assert isinstance(tick, SetTimer)
        assert 0.05 <= tick.due <= MAX_BACKOFF_S
        core.step(tick.due, TimerFired(tick.due))


def test_leader_with_lower_term_is_rejected() -> None:
    core = session()
    core.step(0.0, AgentStarted(5))
    core.step(0.0, Connected(core.connection))
    effects = core.step(0.0, FrameReceived(core.connection, register_response(4)))
    assert effects == [Disconnect("stale leader term 4: already accepted term 5"), SetTimer(0.1)]


def test_next_registration_includes_raised_term() -> None:
    core = in_session(term=5)
    core.step(1.0, RaiseTerm(5))
    core.step(1.0, Disconnected(core.connection, "gone"))
    core.step(1.1, TimerFired(1.1))
    [send, _] = core.step(1.2, Connected(core.connection))
    assert isinstance(send, Send)
    assert send.message.register is not None
    assert send.message.register.highest_term == 5


def test_unknown_session_format_is_rejected() -> None:
    core = session()
    core.step(0.0, AgentStarted(0))
    core.step(0.0, Connected(core.connection))
    effects = core.step(0.0, FrameReceived(core.connection, register_response(format_=9)))
    assert effects == [
        Disconnect(f"m1 uses session format 9, but this node uses {SESSION_FORMAT}"),
        SetTimer(0.1),
    ]


def test_message_before_registration_response_closes_connection() -> None:
    core = session()
    core.step(0.0, AgentStarted(0))
    core.step(0.0, Connected(core.connection))
    early = LeaderMessage(stored=StatusesStored(number=1))
    assert core.step(0.0, FrameReceived(core.connection, early)) == [
        Disconnect("m1 sent a message before its registration response"),
        SetTimer(0.1),
    ]


def test_registration_timeout_closes_connection() -> None:
    core = session()
    core.step(0.0, AgentStarted(0))
    core.step(1.0, Connected(core.connection))
    assert core.step(REGISTER_DEADLINE_S, TimerFired(REGISTER_DEADLINE_S)) == []
    effects = core.step(1.0 + REGISTER_DEADLINE_S, TimerFired(1.0 + REGISTER_DEADLINE_S))
    assert effects == [Disconnect("m1 did not register this node in time"), SetTimer(6.1)]


def test_agent_can_only_leave_current_session() -> None:
    core = in_session()
    assert core.step(1.0, LeaveSession(SessionId("s0"), "late")) == []
    assert core.step(1.0, LeaveSession(S1, "expected assignment set 2, got 3")) == [
        Disconnect("expected assignment set 2, got 3", is_lost=True),
        SessionClosed(),
        SetTimer(1.1),
    ]


def test_a_restarted_agent_drops_the_session() -> None:
    core = in_session()
    effects = core.step(1.0, AgentStarted(1))
    assert effects[:2] == [Disconnect("the agent has started"), SessionClosed()]
    assert addresses(effects) == ["m2"]
    assert core.step(1.0, AgentStarted(2)) == []  # Nothing has been sent yet.


def attempted_addresses(core: SessionCore, rounds: int) -> list[str]:
    """Fail `rounds` connection attempts and return the addresses that are tried next."""
    now, tried = 1000.0, []
    for _ in range(rounds):
        [*_, tick] = core.step(now, Disconnected(core.connection, "refused"))
        assert isinstance(tick, SetTimer)
        now = tick.due
        tried += addresses(core.step(now, TimerFired(now)))
    return tried


def test_reported_managers_are_tried_first_and_configured_ones_after_failures() -> None:
    core = in_session()
    reported = FrameReceived(
        core.connection, LeaderMessage(managers=ManagerAddresses(addresses=("m2", "m5")))
    )
    assert core.step(1.0, reported) == [SaveManagers(("m2", "m5"))]
    assert core.step(1.0, reported) == []
    tried = attempted_addresses(core, 10)
    assert set(tried[:1]) <= {"m2", "m5"}
    assert tried.count("m1") == 3, "a configured manager is retried when no other manager responds"


def test_registration_includes_reported_managers() -> None:
    core = in_session()
    reported = LeaderMessage(managers=ManagerAddresses(addresses=("m2", "m5")))
    core.step(1.0, FrameReceived(core.connection, reported))
    core.step(1.0, AgentStarted(0))
    sent, _ = core.step(1.0, Connected(core.connection))
    assert isinstance(sent, Send)
    assert sent.message.register is not None
    assert sent.message.register.managers == ("m2", "m5")


def test_saved_managers_are_tried_before_configured_ones() -> None:
    core = SessionCore(HELLO, KnownManagers(("m1",), ("m4", "m5")), FirstManager())
    [connect, _] = core.step(0.0, AgentStarted(0))
    assert isinstance(connect, Connect)
    assert connect.address == "m4"
    assert attempted_addresses(core, 2) == ["m5", "m1"]


def with_datagrams(*, return_within_s: float = 0.0) -> SessionCore:
    core = session()
    core.step(0.0, AgentStarted(0))
    core.step(0.0, Connected(core.connection))
    registered = register_response().registered
    assert registered is not None
    response = replace(registered, heartbeat_key=b"k", return_within_ns=int(return_within_s * 1e9))
    effects = core.step(0.0, FrameReceived(core.connection, LeaderMessage(registered=response)))
    assert UseDatagrams(S1, b"k") in effects
    return core


def test_heartbeats_use_only_datagrams_while_acknowledged() -> None:
    core = with_datagrams()
    assert core.step(0.0, TimerFired(0.0)) == [SendDatagram(1), send_heartbeat(1), SetTimer(BEAT_S)]
    assert core.step(0.1, DatagramAcknowledged(1)) == [RecordHeartbeatAck(1)]
    assert core.step(2.0, TimerFired(2.0)) == [SendDatagram(2), SetTimer(4.0)]
    # Heartbeat 2 or its response was lost, so the next one is also sent on the stream.
    assert core.step(4.0, TimerFired(4.0)) == [SendDatagram(3), send_heartbeat(3), SetTimer(6.0)]
    core.step(4.1, DatagramAcknowledged(3))
    assert core.step(6.0, TimerFired(6.0)) == [SendDatagram(4), SetTimer(8.0)]


def test_heartbeat_responses_on_stream_keep_session_alive() -> None:
    core = with_datagrams()
    for number in range(1, 9):
        now = BEAT_S * (number - 1)
        assert core.step(now, TimerFired(now))[:2] == [SendDatagram(number), send_heartbeat(number)]
        response = LeaderMessage(heartbeat=Heartbeat(number=number))
        assert core.step(now, FrameReceived(core.connection, response)) == [
            RecordHeartbeatAck(number)
        ]


def test_large_cluster_workers_reconnect_within_window_set_by_leader() -> None:
    core = with_datagrams(return_within_s=4.0)
    effects = core.step(10.0, Disconnected(core.connection, "gone"))
    assert effects[-1] == SetTimer(14.0)


def test_large_cluster_workers_reconnect_when_invited() -> None:
    core = with_datagrams(return_within_s=4.0)
    core.step(0.0, TimerFired(0.0))
    core.step(0.1, DatagramAcknowledged(1))
    assert core.step(1.0, Invited("m2")) == [], "the worker already has a session"
    core.step(10.0, Disconnected(core.connection, "gone"))
    assert addresses(core.step(13.0, Invited("m2"))) == ["m2"]


def test_large_cluster_workers_open_standby_after_first_datagram_response() -> None:
    core = with_datagrams(return_within_s=4.0)
    others = tuple(address for address in core.managers if address != core.address)
    assert core.step(0.1, DatagramAcknowledged(1)) == [RecordHeartbeatAck(1), KeepStandby(others)]
    assert core.step(2.1, DatagramAcknowledged(2)) == [RecordHeartbeatAck(2)]
    managers = LeaderMessage(managers=ManagerAddresses(addresses=(core.address, "m9")))
    assert core.step(3.0, FrameReceived(core.connection, managers))[-1] == KeepStandby(("m9",))


def test_after_an_invitation_the_first_heartbeat_is_only_a_datagram() -> None:
    core = with_datagrams()
    core.step(10.0, Disconnected(core.connection, "gone"))
    core.step(11.0, Invited("m2"))
    core.step(11.0, Connected(core.connection))
    registered = register_response().registered
    assert registered is not None
    response = LeaderMessage(registered=replace(registered, heartbeat_key=b"k"))
    core.step(11.0, FrameReceived(core.connection, response))
    assert core.step(11.0, TimerFired(11.0)) == [SendDatagram(1), SetTimer(13.0)]
    assert core.step(13.0, TimerFired(13.0)) == [SendDatagram(2), send_heartbeat(2), SetTimer(15.0)]


def test_uninvited_workers_reconnect_before_grace_period_expires() -> None:
    core = with_datagrams(return_within_s=4.0)
    core.step(0.0, TimerFired(0.0))
    core.step(0.1, DatagramAcknowledged(1))
    now, tries = 10.0, 0
    effects = core.step(now, Disconnected(core.connection, "gone"))
    while now < 10.0 + GRACE_S:
        timer = effects[-1]
        assert isinstance(timer, SetTimer)
        now = timer.due
        core.step(now, TimerFired(now))
        tries += 1
        effects = core.step(now, Disconnected(core.connection, "doesn't lead"))
    assert tries > 1


def test_duplicate_datagram_response_is_ignored() -> None:
    core = with_datagrams()
    core.step(0.0, TimerFired(0.0))
    assert core.step(0.1, DatagramAcknowledged(1)) == [RecordHeartbeatAck(1)]
    # Simulate a replayed response.
    assert core.step(0.2, DatagramAcknowledged(1)) == []


def test_worker_keeps_waiting_while_queued_by_leader() -> None:
    core = with_datagrams(return_within_s=4.0)
    core.step(0.0, TimerFired(0.0))
    core.step(0.1, DatagramAcknowledged(1))
    core.step(10.0, Disconnected(core.connection, "gone"))
    for now in (14.0, 30.0, 50.0):
        assert core.step(now, Queued()) == [SetTimer(now + INVITATION_TIMEOUT_S)]
        assert core.step(now + 1.0, TimerFired(10.0 + INVITATION_TIMEOUT_S)) == []
    assert addresses(
        core.step(50.0 + INVITATION_TIMEOUT_S, TimerFired(50.0 + INVITATION_TIMEOUT_S))
    )
    assert core.step(71.0, Queued()) == [], "the worker is already connecting"


def test_worker_of_large_cluster_waits_for_invitation_after_long_partition() -> None:
    core, now, rests = with_datagrams(return_within_s=4.0), 10.0, []
    core.step(0.0, TimerFired(0.0))
    core.step(0.1, DatagramAcknowledged(1))
    for _ in range(5):
        timer = core.step(now, Disconnected(core.connection, "timed out"))[-1]
        assert isinstance(timer, SetTimer)
        rests.append(round(timer.due - now, 1))
        now = timer.due
        assert addresses(core.step(now, TimerFired(now)))
    assert rests == [4.0, 0.2, 0.4, 20.0, 20.0]
    assert core.step(now, Queued()) == [
        Disconnect("the leader is busy"),
        SetTimer(now + INVITATION_TIMEOUT_S),
    ]
    assert addresses(core.step(now, Invited("m2:7100"))) == ["m2:7100"]
    assert core.step(now, Queued()) == []


def test_deadlines_grow_while_managers_are_too_busy() -> None:
    core = session()
    core.step(0.0, AgentStarted(0))
    deadlines, now = [], 0.0
    for _ in range(7):
        core.step(now, Disconnected(core.connection, "does not answer"))
        now += MAX_BACKOFF_S
        (connect, _) = core.step(now, TimerFired(now))
        assert isinstance(connect, Connect)
        deadlines.append(connect.deadline_s)
    assert deadlines == [1.0, 1.0, 1.0, 2.0, 4.0, 4.0, 4.0]
    waits = []
    for _ in range(4):
        core.step(now, Connected(core.connection))
        (due,) = (e.due for e in core.step(now, Connected(core.connection)) if type(e) is SetTimer)
        waits.append(due - now)
        core.step(due, TimerFired(due))
        now = due + MAX_BACKOFF_S
        core.step(now, TimerFired(now))
    assert waits == [5.0, 10.0, 20.0, 20.0]


def test_connect_deadline_follows_the_round_trip_time() -> None:
    core = in_session()
    core.step(0.0, TimerFired(0.0))
    core.step(0.6, FrameReceived(core.connection, LeaderMessage(heartbeat=Heartbeat(number=1))))
    effects = core.step(1.0, DescriptionChanged(NodeDescription(hostname="other")))
    assert [effect.deadline_s for effect in effects if isinstance(effect, Connect)] == [3.0]
