"""Invalid values from a worker are not stored, and previously stored ones are not forwarded."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import ClusterId, NodeId, SessionId, encode, lookup, replace
from skep.domain.messages.endpoints import project_node
from skep.domain.messages.session import ImageResponse, RegisterRequest, TaskReport
from skep.domain.rows.devices import DeviceInventory, NodeDevice
from skep.domain.rows.images import PORT_ATTRIBUTE
from skep.domain.rows.nodes import (
    BOOT_ATTRIBUTE,
    ENGINE_ATTRIBUTE,
    Availability,
    Node,
    NodeDescription,
    NodeRole,
)
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.pool import (
    POOL_ID,
    PROGRAM_ATTRIBUTE,
    REPORT_ATTRIBUTE,
    Brick,
    StoragePool,
    StorageReport,
    parse_report,
)
from skep.domain.rows.problems import Cause, Problem, ProblemCode
from skep.domain.rows.states import TaskState
from skep.explain.state import problem_text
from skep.manager.orchestration.dispatcher.core.descriptions import (
    DESCRIPTION_LIMIT_BYTES,
    IGNORED_NOTE,
)
from skep.manager.orchestration.dispatcher.core.nodes import register, storage_directive
from skep.manager.orchestration.dispatcher.core.statuses import START_BOUND_LIMIT_NS, store_reports
from skep.manager.orchestration.dispatcher.session import _validated
from skep.manager.orchestration.storage.core.pool import candidates
from skep.manager.workloads.images.core.registry import address_of
from skep.worker.storage.core.gluster import firewall_rules
from tests.support.cdi import inventory_of, nvidia
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node, task

N1, N2 = NodeId("n1"), NodeId("n2")
ADDRESSES = ("10.0.0.2\ncanary", "fe80::1%canary", "--canary", "unix:/canary")
CARD = NodeDevice(kind="a.com/gpu", id="0", paths=("/dev/a0",))
VALID = NodeDescription(
    hostname="n1",
    address="10.0.0.1",
    arch="x86_64",
    plane="kernel",
    attributes=((PORT_ATTRIBUTE, "7418"), (PROGRAM_ATTRIBUTE, "gluster")),
)


def register_and_get(description: NodeDescription, *others: Node) -> NodeDescription:
    store = MemoryStore(*others)
    request = RegisterRequest(
        format=2,
        cluster_id=ClusterId("c1"),
        node_id=N1,
        name="n1",
        role=NodeRole.WORKER,
        description=description,
    )
    store.transact(lambda tx: register(tx, request))
    return next(row for row in store.tables.all(Node) if row.id == N1).description


def test_a_valid_description_is_stored_unchanged() -> None:
    assert register_and_get(VALID) == VALID


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *(("address", address) for address in ADDRESSES),
        *((field, "../canary") for field in ("os", "arch", "plane")),
        ("engines", ("a canary",)),
        ("attributes", ((PORT_ATTRIBUTE, "canary"),)),
        ("inventory", DeviceInventory(devices=(replace(CARD, kind="canary"),))),
        ("inventory", DeviceInventory(devices=(replace(CARD, aliases=("0,canary",)),))),
        ("inventory", DeviceInventory(devices=(replace(CARD, paths=("/dev/a\ncanary",)),))),
        ("inventory", DeviceInventory(devices=(CARD, CARD))),
        ("inventory", DeviceInventory(lists_paths=True, paths=("canary",))),
        ("cpu_nano", -1),
        ("memory_bytes", 2**62),
    ],
)
def test_invalid_field_is_dropped_and_reported(field: str, value: Any) -> None:
    stored = register_and_get(replace(VALID, **{field: value}))
    assert getattr(stored, field) != value
    assert "canary" not in repr(stored)
    assert (PORT_ATTRIBUTE if field == "attributes" else field) in (
        lookup(stored.attributes, IGNORED_NOTE) or ""
    )


@pytest.mark.parametrize("address", ADDRESSES)
def test_a_stored_invalid_address_reaches_no_other_node(address: str) -> None:
    hostile = node("n2", description=replace(VALID, address=address))
    pool = StoragePool(id=POOL_ID, bricks=(Brick(node_id=N1, address=VALID.address),))
    directive = storage_directive(MemoryStore(node(description=VALID), hostile, pool).tables, N1)
    assert directive is not None
    assert directive.members == pool.bricks
    assert candidates(pool, {hostile.id: hostile}) == ()
    assert address_of(hostile) == ""
    assert "canary" not in repr(project_node(hostile))
    assert firewall_rules([VALID.address, address], {1}) == firewall_rules([VALID.address], {1})


def test_an_oversized_inventory_is_truncated() -> None:
    cards = tuple(replace(CARD, id=f"{number:0100}") for number in range(1000))
    stored = register_and_get(replace(VALID, inventory=DeviceInventory(devices=cards)))
    assert len(encode(stored)) <= DESCRIPTION_LIMIT_BYTES
    assert stored.inventory.devices[:100] == cards[:100]


def test_only_one_of_the_nodes_on_an_engine_offers_its_devices() -> None:
    attributes = ((BOOT_ATTRIBUTE, "b"), (ENGINE_ATTRIBUTE, "e"))
    equipped = replace(VALID, inventory=DeviceInventory(devices=(CARD,)))
    local = replace(equipped, attributes=attributes)
    assert register_and_get(local, node("n2", description=equipped)).inventory.devices == (CARD,)
    assert register_and_get(local, node("n2", description=local)).inventory.devices == ()


def test_counted_gpus_do_not_fall_back_to_the_hook_until_a_drain() -> None:
    counted = replace(VALID, inventory=replace(inventory_of(nvidia(2)), has_gpu_hook=True))
    # After a reboot, the agent can start before the specification has been generated.
    early = replace(VALID, inventory=DeviceInventory(has_gpu_hook=True))
    row = node(description=counted)
    for _ in range(2):
        row = replace(row, description=register_and_get(early, row))
        assert [bool(device.problem) for device in row.description.inventory.devices] == [True] * 2
    assert register_and_get(counted, row).inventory == counted.inventory
    drained = replace(row, availability=Availability.DRAIN)
    assert register_and_get(early, drained).inventory == early.inventory


def test_oversized_attributes_are_dropped_on_registration() -> None:
    large = tuple((f"large.{number}", "x" * 40_000) for number in range(3))
    stored = register_and_get(replace(VALID, attributes=(*VALID.attributes, *large)))
    assert len(encode(stored)) <= DESCRIPTION_LIMIT_BYTES
    assert set(VALID.attributes) < set(stored.attributes)
    assert "2 oversized notes" in (lookup(stored.attributes, IGNORED_NOTE) or "")


@pytest.mark.parametrize("number", ["x", "9" * 5000], ids=["text", "huge"])
def test_stored_invalid_attributes_are_ignored(number: str) -> None:
    attributes = ((PORT_ATTRIBUTE, number), (REPORT_ATTRIBUTE, f"applied {number}, checked 1"))
    assert address_of(node(description=replace(VALID, attributes=attributes))) == ""
    assert parse_report(attributes) == StorageReport()


@pytest.mark.parametrize(
    ("cause", "expected"),
    [
        (Cause(code=ProblemCode.NO_ADDRESS), None),
        (
            Cause(details=(("limit", "5"), ("node", "n2"), ("ports", "canary"))),
            Cause(details=(("limit", "5"),)),
        ),
    ],
)
def test_status_is_stored_without_invalid_fields(cause: Cause, expected: Cause | None) -> None:
    row = task(node_id=N1)
    store = MemoryStore(row)
    status = TaskStatus(state=TaskState.RUNNING, counter=99, cause=cause, start_bound_ns=2**63 - 1)
    reports = [TaskReport(task_id=row.id, status=status)]
    store.transact(lambda tx: store_reports(tx, N1, SessionId("s1"), reports))
    stored = next(iter(store.tables.all(Task))).status
    assert (stored.cause, stored.start_bound_ns) == (expected, START_BOUND_LIMIT_NS)


def test_stored_cause_without_details_can_be_displayed() -> None:
    for code in ProblemCode:
        assert problem_text(Problem(cause=Cause(code=code), text="failed"))


def test_invalid_digest_counts_as_failure_of_that_node() -> None:
    response = _validated(ImageResponse(request_id="q1", digest="sha256:../canary"))
    assert (response.digest, response.is_local) == ("", True)
