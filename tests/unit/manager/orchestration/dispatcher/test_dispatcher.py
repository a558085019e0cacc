"""The dispatcher on a real store: sessions, and how node states are recorded."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from skep.domain.base import (
    SECOND_NS,
    ClusterId,
    NodeId,
    RegistryId,
    ServiceId,
    SessionId,
    pairs,
    replace,
)
from skep.domain.identity import Role
from skep.domain.messages.heartbeats import HeartbeatDatagram, Sender, session_key, write_datagram
from skep.domain.messages.session import (
    Heartbeat,
    LeaderMessage,
    ManagerAddresses,
    StatusBatch,
    TaskReport,
    WorkerMessage,
)
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.authority import Revocation, identity_id
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole, NodeState, as_unavailable
from skep.domain.rows.objects import Cluster, Registry, Revision, Task, TaskStatus
from skep.domain.rows.positions import UnknownNode
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.errors import CallError, Code
from skep.manager.database.raft.core.model import ProposalUnknown
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import NotLeading
from skep.manager.orchestration.dispatcher import nodestates
from skep.manager.orchestration.dispatcher.census import UNKNOWN_NODE_EXPIRY_S
from skep.manager.orchestration.dispatcher.core.heartbeats import MAX_INVITATIONS
from skep.manager.orchestration.dispatcher.core.liveness import GRACE_S, min_fencing_delay_s
from skep.manager.orchestration.dispatcher.core.nodes import ManagerRow
from tests.unit.manager.build import service, task
from tests.unit.manager.orchestration.dispatcher.sessions import (
    CLUSTER,
    M1,
    Setup,
    hello,
    with_setup,
)


@pytest.mark.parametrize(("known", "is_sent"), [((M1.control_address,), False), (("m9:1",), True)])
def test_managers_are_sent_unless_a_worker_knows_them(
    known: tuple[str, ...], is_sent: bool
) -> None:
    async def body(setup: Setup) -> None:
        stream, _ = setup.open(hello(managers=known))
        await asyncio.sleep(0.1)
        assert any(message.managers for message in stream.messages(LeaderMessage)) is is_sent

    with_setup(body)


def test_a_worker_is_registered_and_gets_its_assignments() -> None:
    async def body(setup: Setup) -> None:
        stream, _ = setup.open(hello())
        await asyncio.sleep(0.1)
        assert (setup.node().state, setup.node().runs_tasks) == (NodeState.READY, True)
        welcome, managers, first = stream.messages(LeaderMessage)
        assert welcome.registered is not None
        assert welcome.registered.term == 3
        assert managers.managers == ManagerAddresses(addresses=(M1.control_address,))
        assert first.assignments is not None
        assert first.assignments.sequence == 1
        assert setup.dispatcher.session_count == 1
        stream.hang_up()
        await asyncio.sleep(0.1)
        assert setup.dispatcher.session_count == 0

    with_setup(body)


def test_workers_and_node_rows_follow_changes_of_the_managers() -> None:
    m2 = ManagerRow(NodeId("m2"), "m2", "127.0.0.2:7000")
    both = ManagerRow(NodeId("w1"), "w1", "127.0.0.3:7000")

    async def body(setup: Setup) -> None:
        stream, _ = setup.open(hello())
        await asyncio.sleep(0.1)
        setup.dispatcher.managers_changed((M1, m2, both))
        await asyncio.sleep(1.0)
        sent = [message.managers for message in stream.messages(LeaderMessage) if message.managers]
        everywhere = tuple(row.control_address for row in (M1, m2, both))
        assert sent[-1].addresses == everywhere
        assert setup.node("m2").control_address == m2.control_address
        assert (setup.node().role, setup.node().runs_tasks) == (NodeRole.MANAGER, True)
        setup.dispatcher.managers_changed((m2,))
        await asyncio.sleep(1.0)
        assert setup.store.tables.get(Node, "m1") is None
        assert (setup.node().role, setup.node().control_address) == (NodeRole.WORKER, "")

    with_setup(body)


def test_manager_is_named_by_id_if_a_worker_has_its_name() -> None:
    async def body(setup: Setup) -> None:
        setup.open(hello("m2"))
        await asyncio.sleep(0.1)
        other = ManagerRow(NodeId("id-of-m2"), "m2", "127.0.0.2:7000")
        setup.dispatcher.managers_changed((M1, other))
        await asyncio.sleep(1.0)
        assert setup.node("id-of-m2").name == "id-of-m2"

    with_setup(body)


def test_description_without_encryption_attributes_keeps_previous_ones() -> None:
    supported = (
        ("network.egress-subnet", "172.30.0.0/16"),
        ("network.encryption", "wireguard"),
        ("network.mtu", "1500"),
        ("network.ports", "vxlan 4789, wireguard 51821"),
        ("network.wireguard-key", "key"),
    )
    unreported = (("network.plane", "not known"),)
    unsupported = as_unavailable("network.encryption", "why")

    async def body(setup: Setup) -> None:
        for sent, expected in (
            (unreported, unreported),
            ((*supported, *unreported), (*supported, *unreported)),
            (unreported, (*supported, *unreported)),
            (unsupported, unsupported),
        ):
            description = NodeDescription(hostname="w1", attributes=sent)
            stream, _ = setup.open(hello(description=description))
            await asyncio.sleep(0.1)
            assert setup.node().description.attributes == pairs(expected)
            stream.hang_up()
            await asyncio.sleep(0.1)

    with_setup(body)


def test_a_worker_that_is_ahead_gets_heartbeats_but_no_assignments() -> None:
    async def body(setup: Setup) -> None:
        stream, _ = setup.open(hello(highest_term=4, managers=(M1.control_address,)))
        stream.deliver(WorkerMessage(heartbeat=Heartbeat(number=1)))
        await asyncio.sleep(0.1)
        welcome, *rest = stream.messages(LeaderMessage)
        assert welcome.registered is not None
        assert (welcome.registered.is_behind, welcome.registered.resets_term) == (True, False)
        assert rest == [LeaderMessage(heartbeat=Heartbeat(number=1))]
        assert setup.node().status == "ahead"

    with_setup(body)


def test_a_deposed_leader_does_not_record_a_worker_as_ahead() -> None:
    async def body(setup: Setup) -> None:
        setup.raft.term = 4
        stream, served = setup.open(hello(highest_term=4))
        with pytest.raises(NotLeading):
            await served
        setup.served.remove(served)
        assert not stream.messages(LeaderMessage)
        assert setup.store.tables.get(Node, "w1") is None

    with_setup(body)


def test_unknown_workers_are_recorded_while_they_try_to_register() -> None:
    async def body(setup: Setup) -> None:
        await setup.store.update(lambda tx: tx.create(Cluster(id=CLUSTER)))
        unknown = UnknownNode(id=NodeId("w9"), address="192.0.2.9")
        setup.dispatcher.census.rejected(unknown)
        await asyncio.sleep(1.0)
        assert [row.unknown_nodes for row in setup.store.tables.all(Cluster)] == [(unknown,)]
        await asyncio.sleep(UNKNOWN_NODE_EXPIRY_S)
        assert [row.unknown_nodes for row in setup.store.tables.all(Cluster)] == [()]

    with_setup(body)


def test_invalid_registrations_get_no_session() -> None:
    async def body(setup: Setup) -> None:
        for message, code in (
            (hello(cluster_id=ClusterId("other")), Code.PERMISSION_DENIED),
            (hello(format=99), Code.FAILED_PRECONDITION),
            (WorkerMessage(heartbeat=Heartbeat(number=1)), Code.FAILED_PRECONDITION),
        ):
            assert (await setup.expect_rejection(message)).code is code
        assert setup.store.tables.get(Node, "w1") is None
        setup.open(hello("w1"))
        await asyncio.sleep(0.1)
        name_conflict = await setup.expect_rejection(hello("w1", node_id=NodeId("w2")))
        assert name_conflict.code is Code.ALREADY_EXISTS

    with_setup(body)


def test_copied_node_is_rejected_but_disconnected_node_can_reconnect() -> None:
    async def body(setup: Setup) -> None:
        first, served = setup.open(hello())
        await asyncio.sleep(1.0)
        assert (await setup.expect_rejection(hello())).code is Code.ALREADY_EXISTS
        first.deliver(WorkerMessage(heartbeat=Heartbeat(number=1)))
        await asyncio.sleep(2.0)
        assert (await setup.expect_rejection(hello())).code is Code.ALREADY_EXISTS
        await asyncio.sleep(2.0)
        second, _ = setup.open(hello())
        await asyncio.sleep(0.1)
        assert len(second.sent) == 3
        with pytest.raises(CallError, match="replaced by a newer session"):
            await served
        assert setup.node().state is NodeState.READY

    with_setup(body)


def test_a_silent_node_is_down_until_it_registers_again() -> None:
    async def body(setup: Setup) -> None:
        _, served = setup.open(hello())
        await asyncio.sleep(GRACE_S - 0.2)
        assert setup.node().state is NodeState.READY
        await asyncio.sleep(1.0)
        assert setup.node().state is NodeState.DOWN
        assert setup.node().message.startswith("silent for 6")
        with pytest.raises(CallError, match=r"silent for 6.* s; register again"):
            await served
        setup.open(hello())
        await asyncio.sleep(0.1)
        assert (setup.node().state, setup.node().message) == (NodeState.READY, "")
        assert setup.node("m1").state is NodeState.READY

    with_setup(body)


def test_failed_node_state_write_is_retried() -> None:
    async def body(setup: Setup) -> None:
        setup.open(hello())
        await asyncio.sleep(5.0)

        def lost(_: bytes) -> None:
            raise ProposalUnknown("no word in time")

        setup.raft.commit_hooks = [lost]
        await asyncio.sleep(3.0)
        assert setup.raft.commit_hooks == []
        assert setup.node().state is NodeState.DOWN

    with_setup(body)


def test_a_node_that_becomes_active_while_others_are_recorded_as_down_is_ready() -> None:
    async def body(setup: Setup) -> None:
        streams = [setup.open(hello(name))[0] for name in ("w1", "w2", "w3")]
        await asyncio.sleep(1.0)
        setup.raft.delay_s = 0.2
        # The first tick after the grace period finds all nodes silent and writes them one at a
        # time.
        await asyncio.sleep(GRACE_S - 1.0 + 0.5)
        for stream in streams:
            stream.deliver(WorkerMessage(heartbeat=Heartbeat(number=1)))
        await asyncio.sleep(2.0)
        assert {setup.node(name).state for name in ("w1", "w2", "w3")} == {NodeState.READY}

    with_setup(body)


@pytest.mark.slow
def test_batch_with_long_messages_is_stored_in_several_transactions() -> None:
    async def body(setup: Setup) -> None:
        stream, _ = setup.open(hello())
        await asyncio.sleep(0.1)
        tasks = [task(f"t{n}", TaskState.ASSIGNED, node_id=NodeId("w1")) for n in range(900)]

        def write(tx: Transaction) -> None:
            for row in tasks:
                tx.create(row)

        await setup.store.update(write)
        status = TaskStatus(state=TaskState.FAILED, counter=1, error="ä" * 1500, message="€" * 1500)
        reports = tuple(TaskReport(task_id=row.id, status=status) for row in tasks)
        stream.deliver(WorkerMessage(statuses=StatusBatch(number=7, reports=reports)))
        await asyncio.sleep(1.0)
        assert {row.status.state for row in setup.store.tables.all(Task)} == {TaskState.FAILED}
        assert stream.messages(LeaderMessage)[-1].stored is not None

    with_setup(body)


def test_changed_credentials_are_sent_immediately_to_nodes_that_need_them() -> None:
    async def body(setup: Setup) -> None:
        streams = {name: setup.open(hello(name))[0] for name in ("w1", "w2")}
        await asyncio.sleep(0.1)
        run = RunSpec(image="r.io/app:1")
        web = service(spec=ServiceSpec(name="web", task=TaskSpec(run=run, engine="docker")))
        revision = Revision(
            id="s1.1",
            service_id=web.id,
            number=1,
            task_revision=1,
            spec=web.spec,
            principal=CLUSTER_PRINCIPAL,
        )
        registry = Registry(id=RegistryId("r"), name="r.io", username="u", password="old")
        row = task("t1", TaskState.ASSIGNED, node_id=NodeId("w1"))

        def create(tx: Transaction) -> None:
            for obj in (web, revision, registry, row):
                tx.create(obj)

        await setup.store.update(create)
        await asyncio.sleep(0.1)
        await setup.store.update(lambda tx: tx.update(replace(registry, password="new")))
        await asyncio.sleep(0.05)
        sets = {
            name: [sent.assignments for sent in stream.messages(LeaderMessage) if sent.assignments]
            for name, stream in streams.items()
        }
        passwords = [[login.password for login in sent.credentials] for sent in sets["w1"]]
        assert passwords == [[], ["old"], ["new"]]
        assert [sent.sequence for sent in sets["w2"]] == [1]

    with_setup(body)


def test_new_stop_policy_reaches_running_tasks_immediately() -> None:
    async def body(setup: Setup) -> None:
        stream, _ = setup.open(hello())
        await asyncio.sleep(0.1)
        web = service()
        revision = Revision(
            id="s1.1",
            service_id=web.id,
            number=1,
            task_revision=1,
            spec=web.spec,
            principal=CLUSTER_PRINCIPAL,
        )
        row = task("t1", TaskState.RUNNING, node_id=NodeId("w1"))

        def create(tx: Transaction) -> None:
            for obj in (web, revision, row):
                tx.create(obj)

        await setup.store.update(create)
        await asyncio.sleep(0.1)
        run = replace(web.spec.task.run, stop_grace_ns=20 * SECOND_NS)
        spec = replace(web.spec, task=replace(web.spec.task, run=run))
        await setup.store.update(lambda tx: tx.update(replace(web, spec=spec, revision=2)))
        await asyncio.sleep(0.05)
        sets = [sent.assignments for sent in stream.messages(LeaderMessage) if sent.assignments]
        assert [assignment.spec for assignment in sets[-1].assignments] == [spec]

    with_setup(body)


def test_exclusive_tasks_are_orphaned_after_long_silence() -> None:
    async def body(setup: Setup) -> None:
        _, served = setup.open(hello())
        await asyncio.sleep(0.1)
        run = RunSpec(command=("serve",), stop_grace_ns=SECOND_NS)
        specs = {
            "once": TaskSpec(run=run, stop_after_disconnect_ns=10 * SECOND_NS),
            "kept": TaskSpec(run=run),
        }

        def create(tx: Transaction) -> None:
            for name, task_spec in specs.items():
                spec = ServiceSpec(name=name, task=task_spec)
                tx.create(service(name, name, spec=spec))
                tx.create(
                    Revision(
                        id=f"{name}.1",
                        service_id=ServiceId(name),
                        number=1,
                        task_revision=1,
                        spec=spec,
                        principal=CLUSTER_PRINCIPAL,
                    )
                )
                row = task(f"t-{name}", TaskState.RUNNING, node_id=NodeId("w1"))
                tx.create(replace(row, service_id=ServiceId(name), service_name=name))

        def states() -> list[TaskState]:
            rows = sorted(setup.store.tables.all(Task), key=lambda row: row.id)
            return [row.status.state for row in rows]

        await setup.store.update(create)
        # The worker stops the task after 10 s, plus a 1 s grace period and a 5 s margin.
        await asyncio.sleep(15.8)
        assert states() == [TaskState.RUNNING, TaskState.RUNNING]
        await asyncio.sleep(0.8)
        assert states() == [TaskState.RUNNING, TaskState.ORPHANED]
        assert isinstance(served.exception(), CallError)

    with_setup(body)


def test_tasks_of_lost_node_are_rechecked_infrequently(monkeypatch: pytest.MonkeyPatch) -> None:
    spy = mock.Mock(wraps=min_fencing_delay_s)
    monkeypatch.setattr(nodestates, "min_fencing_delay_s", spy)

    async def body(setup: Setup) -> None:
        spy.reset_mock()
        setup.open(hello())
        await asyncio.sleep(2.5 * nodestates.RECHECK_INTERVAL_S)
        assert [call.args[1] for call in spy.call_args_list].count("w1") == 3

    with_setup(body)


# ---------------------------------------------------------------------------- lost workers


def seeker_heartbeat(session_id: SessionId, number: int) -> bytes:
    """Return a heartbeat datagram from w1 after it has lost the given session."""
    heartbeat = HeartbeatDatagram(
        sender=Sender.SEEKER, session_id=session_id, node_id=NodeId("w1"), number=number
    )
    return write_datagram(session_key(b"secret", session_id, NodeId("w1")), heartbeat)


def test_dead_worker_on_manager_machine_is_detected() -> None:
    async def body(setup: Setup) -> None:
        stream, _ = setup.open(hello(M1.node_id))
        await asyncio.sleep(0.5)
        stream.hang_up()
        await asyncio.sleep(GRACE_S + 1.0)
        assert setup.node(M1.node_id).state is NodeState.DOWN

    with_setup(body)


def test_worker_that_is_always_rejected_is_marked_down() -> None:
    async def body(setup: Setup) -> None:
        stream, _ = setup.open(hello("w1"))
        setup.open(hello("w2"))
        await asyncio.sleep(0.5)
        stream.hang_up()
        id_ = identity_id(Role.WORKER, "w1")
        revocation = Revocation(id=id_, expires_at_ns=1 << 62, reason="a test")
        await setup.store.update(lambda tx: tx.create(revocation))
        for _ in range(int(GRACE_S) + 1):
            await setup.expect_rejection(hello("w1"))
            await asyncio.sleep(1.0)
        assert setup.node("w1").state is NodeState.DOWN

    with_setup(body)


def test_a_worker_keeps_the_name_that_it_joined_with() -> None:
    async def body(setup: Setup) -> None:
        stream, _ = setup.open(hello("w1"))
        await asyncio.sleep(0.5)
        stream.hang_up()
        await asyncio.sleep(GRACE_S)
        message = hello("w1")
        assert message.register is not None
        # Services may be pinned to a node with that name that has not joined yet.
        claimed = replace(message.register.description, hostname="db1")
        register = replace(message.register, name="db1", description=claimed)
        setup.open(replace(message, register=register))
        await asyncio.sleep(0.5)
        node = setup.node("w1")
        assert node.state is NodeState.READY
        assert (node.name, node.description.hostname) == ("w1", "w1")

    with_setup(body)


def test_replayed_heartbeats_do_not_keep_dead_node_alive() -> None:
    async def body(setup: Setup) -> None:
        setup.enable_datagrams()
        stream, _ = setup.open(hello("w1"))
        await asyncio.sleep(0.1)
        stream.deliver(WorkerMessage(heartbeat=Heartbeat(number=1)))
        await asyncio.sleep(0.1)
        stream.hang_up()
        for number in range(int(GRACE_S) + 1):
            setup.dispatcher.receive_datagram(
                seeker_heartbeat(SessionId("old"), number), lambda _: None
            )
            await asyncio.sleep(1.0)
        assert setup.node("w1").state is NodeState.DOWN

    with_setup(body)


def test_worker_that_missed_its_registration_is_not_marked_down() -> None:
    """A busy leader may notice the worker's abandoned stream only much later."""

    async def body(setup: Setup) -> None:
        setup.enable_datagrams()
        setup.open(hello("w1"))
        for number in range(2 * int(GRACE_S)):
            await asyncio.sleep(1.0)
            heartbeat = seeker_heartbeat(SessionId("old"), number)
            setup.dispatcher.receive_datagram(heartbeat, lambda _: None)
        assert setup.node("w1").state is NodeState.READY

    with_setup(body)


def test_worker_that_receives_nothing_in_its_session_is_marked_down() -> None:
    async def body(setup: Setup) -> None:
        setup.enable_datagrams()
        setup.open(hello("w1"))
        await asyncio.sleep(0.1)
        session_id = setup.dispatcher.session_of(NodeId("w1"))
        assert session_id is not None
        for number in range(int(GRACE_S) + 1):
            setup.dispatcher.receive_datagram(seeker_heartbeat(session_id, number), lambda _: None)
            await asyncio.sleep(1.0)
        assert setup.node("w1").state is NodeState.DOWN

    with_setup(body)


def test_waiting_worker_is_invited_without_another_heartbeat() -> None:
    async def body(setup: Setup) -> None:
        invitations = setup.enable_datagrams()._invitations
        for number in range(MAX_INVITATIONS):
            assert invitations.invite(setup.env.now(), NodeId(f"w{2 + number}"))
        responses: list[bytes] = []
        setup.dispatcher.receive_datagram(seeker_heartbeat(SessionId("old"), 1), responses.append)
        setup.open(hello("w2"))
        await asyncio.sleep(0.1)
        assert [response[:1] for response in responses] == [
            Sender.BUSY_LEADER.value,
            Sender.LEADER.value,
        ]

    with_setup(body)


def test_late_heartbeat_from_registered_worker_gets_no_invitation() -> None:
    async def body(setup: Setup) -> None:
        setup.enable_datagrams()
        responses: list[bytes] = []
        setup.dispatcher.receive_datagram(seeker_heartbeat(SessionId("old"), 1), responses.append)
        assert len(responses) == 1
        setup.open(hello("w1"))
        await asyncio.sleep(0.1)
        setup.dispatcher.receive_datagram(seeker_heartbeat(SessionId("old"), 2), responses.append)
        assert len(responses) == 1

    with_setup(body)


def test_status_from_an_earlier_session_counts_once_the_worker_repeats_it() -> None:
    async def body(setup: Setup) -> None:
        status = TaskStatus(state=TaskState.RUNNING, counter=3, session_id=SessionId("former"))
        row = replace(task("t1", node_id=NodeId("w1")), status=status)
        await setup.store.update(lambda tx: tx.create(row))
        assert setup.dispatcher.silent_ns(row) is None
        stream, _ = setup.open(hello())
        await asyncio.sleep(0.1)
        assert setup.dispatcher.silent_ns(row) is None
        reports = (TaskReport(task_id=row.id, status=status),)
        stream.deliver(WorkerMessage(statuses=StatusBatch(number=1, reports=reports)))
        await asyncio.sleep(4.0)
        assert setup.dispatcher.silent_ns(row) == pytest.approx(4 * SECOND_NS, rel=0.1)
        stream.hang_up()
        await asyncio.sleep(0.1)
        assert setup.dispatcher.silent_ns(row) is None

    with_setup(body)
