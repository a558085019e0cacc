"""Tests for the effect of each mutation on the store."""

from __future__ import annotations

from typing import Any

import pytest

from skep.client.router_spec import Router, router_spec
from skep.domain.base import MAX_TIME_NS, NodeId, replace
from skep.domain.messages.control import RemoveNodeRequest, ScaledDown, UpdateNodeRequest
from skep.domain.rows.nodes import Availability, Node, NodeRole, NodeState
from skep.domain.rows.objects import Revision, Service, Task, TaskStatus
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import (
    EndpointMode,
    ExposedPort,
    Placement,
    Port,
    PortMode,
    Protocol,
    Resources,
    RestartPolicy,
    RunSpec,
    ServiceMode,
    ServiceSpec,
)
from skep.errors import CallError, Code, Rejected
from skep.manager.api.control.core.services import (
    remove_service,
    remove_task,
)
from skep.manager.api.control.core.stacks import remove_stack
from skep.manager.workloads.nodes.core.nodes import remove_node, update_node
from skep.manager.workloads.resources.core.status import service_view
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node, service, service_spec, task


def spec_with(**task_changes: Any) -> ServiceSpec:
    task_spec = replace(service_spec().task, **task_changes)
    return replace(service_spec(), task=task_spec)


# -------------------------------------------------------------------------------- services


def test_create_service_stores_first_revision() -> None:
    store = MemoryStore()
    store.create(service_spec(replicas=3))
    [created, revision] = store.content()
    assert created == service(
        "id1", spec=service_spec(replicas=3), version=1, created_at_ns=10, updated_at_ns=10
    )
    assert isinstance(revision, Revision)
    assert (revision.id, revision.number, revision.spec) == ("id1.1", 1, created.spec)


def test_service_name_is_reserved_until_removal_completes() -> None:
    store = MemoryStore()
    store.create(service_spec())
    with pytest.raises(CallError, match="choose another name") as caught:
        store.create(service_spec())
    assert (caught.value.code, caught.value.details) == (
        Code.ALREADY_EXISTS,
        {"field": "spec.name"},
    )
    store.remove(remove_service, "web")
    with pytest.raises(CallError, match="still being removed"):
        store.create(service_spec())


CHANGES = [
    (service_spec(replicas=9, labels=(("a", "c"),)), False),
    (service_spec(exposed=(ExposedPort(target=80),)), False),
    (service_spec(endpoint_mode=EndpointMode.DNSRR), False),
    # Publishing a port attaches the tasks to the ingress network.
    (service_spec(ports=(Port(target=80),)), True),
    (service_spec(labels=(("a", "b"),)), False),
    (spec_with(placement=Placement(constraints=("node.id == x",))), False),
    (spec_with(restart=RestartPolicy(delay_ns=0)), False),
    (spec_with(force_update=1), True),
    (spec_with(reservations=Resources(memory_bytes=1 << 30)), True),
    (spec_with(run=RunSpec(command=("serve", "--fast"))), True),
]


@pytest.mark.parametrize(("changed", "is_rolled_out"), CHANGES)
def test_only_task_changes_trigger_a_rollout(changed: ServiceSpec, is_rolled_out: bool) -> None:
    store = MemoryStore()
    store.create(service_spec())
    store.update(changed)
    assert (store.service().revision, store.service().task_revision) == (
        2,
        2 if is_rolled_out else 1,
    )
    assert [row.id for row in store.tables.all(Revision)] == ["id1.1", "id1.2"]


def test_identical_update_is_a_noop() -> None:
    store = MemoryStore()
    store.create(service_spec())
    store.update(service_spec())
    assert (store.service().revision, store.service().version) == (1, 1)


def test_update_with_stale_version_conflicts() -> None:
    store = MemoryStore()
    store.create(service_spec())
    store.update(service_spec(replicas=2), version=1)
    with pytest.raises(CallError, match=r"current version is 2, not 1\)") as caught:
        store.update(service_spec(replicas=3), version=1)
    assert caught.value.code is Code.ABORTED
    store.update(service_spec(replicas=3), version=2)


def test_service_cannot_be_renamed_or_updated_during_removal() -> None:
    store = MemoryStore()
    store.create(service_spec())
    with pytest.raises(Rejected, match="cannot rename service") as caught:
        store.update(service_spec("shop"), ref="web")
    assert caught.value.field == "spec.name"
    store.remove(remove_service, "web")
    with pytest.raises(CallError, match="is being removed"):
        store.update(service_spec(replicas=2))
    # Removal is idempotent.
    version = store.service().version
    store.remove(remove_service, "web")
    assert store.service().version == version


def test_service_mode_is_immutable() -> None:
    store = MemoryStore()
    store.deploy(service_spec())
    global_spec = service_spec(mode=ServiceMode.GLOBAL)
    for change, field in ((store.update, "spec.mode"), (store.deploy, "spec.services[0].mode")):
        with pytest.raises(CallError, match="remove the service and create it again") as caught:
            change(global_spec)
        assert caught.value.details == {"field": field}


def test_fixed_and_allocated_ports_have_one_owner() -> None:
    store = MemoryStore()
    store.create(service_spec("a", ports=(Port(target=80, published=8080),)))
    store.create(service_spec("b", ports=(Port(target=80),)))
    allocated = replace(store.service("b"), ports=(Port(target=80, published=30000),))
    store.transact(lambda tx: tx.update(allocated))
    for number, owner in ((8080, "a"), (30000, "b")):
        ports = (Port(target=1), Port(target=80, published=number))
        with pytest.raises(CallError, match=f"already published by service '{owner}'") as caught:
            store.create(service_spec("c", ports=ports))
        assert caught.value.details["field"] == "spec.ports[1].published"
    store.update(service_spec("a", ports=(Port(target=81, published=8080),)))
    # The port number is still available for the other protocol.
    udp = Port(target=80, published=8080, protocol=Protocol.UDP)
    store.create(service_spec("d", ports=(udp,)))
    with pytest.raises(CallError, match="port 8080/udp is already published by service 'd'"):
        store.create(service_spec("e", ports=(udp,)))


def test_service_cannot_publish_ports_of_ingress_router() -> None:
    """Such a service would receive the requests for all hosts while the router restarts."""
    store = MemoryStore()
    store.create(router_spec(Router("process", "traefik"), shares_machine=False))
    for mode in PortMode:
        with pytest.raises(CallError, match="already published by service 'ingress'"):
            store.create(service_spec("a", ports=(Port(target=80, published=443, mode=mode),)))
    store.create(service_spec("a", ports=(Port(target=80, published=444),)))


def test_services_can_publish_same_port_on_different_addresses() -> None:
    store = MemoryStore()
    port = Port(target=80, published=8080, host_ip="10.0.0.1")
    store.create(service_spec("a", ports=(port,)))
    store.create(service_spec("b", ports=(replace(port, host_ip="127.0.0.1"),)))
    for host_ip, owner in (("10.0.0.1", "a"), ("127.0.0.1", "b"), ("", "a")):
        with pytest.raises(CallError, match=f"already published by service '{owner}'"):
            store.create(service_spec("c", ports=(replace(port, host_ip=host_ip),)))


def test_port_update_keeps_old_ports_until_allocation() -> None:
    store = MemoryStore()
    store.create(service_spec(ports=(Port(target=80),)))
    allocated = (Port(target=80, published=30007),)
    store.transact(lambda tx: tx.update(replace(store.service(), ports=allocated)))
    store.update(service_spec(ports=(Port(target=80), Port(target=81))))
    assert store.service().ports == allocated
    assert not service_view(store.tables, store.service()).is_converged


# ----------------------------------------------------------------------------------- tasks


@pytest.mark.parametrize(
    ("state", "desired", "after"),
    [
        (TaskState.RUNNING, DesiredState.RUNNING, DesiredState.SHUTDOWN),
        (TaskState.READY, DesiredState.READY, DesiredState.SHUTDOWN),
        (TaskState.RUNNING, DesiredState.SHUTDOWN, DesiredState.SHUTDOWN),
        (TaskState.RUNNING, DesiredState.REMOVE, DesiredState.REMOVE),
        (TaskState.FAILED, DesiredState.SHUTDOWN, DesiredState.REMOVE),
        # The orchestrator has not seen the failure yet, and removing the row would hide it.
        (TaskState.FAILED, DesiredState.RUNNING, DesiredState.RUNNING),
        (TaskState.PENDING, DesiredState.RUNNING, DesiredState.REMOVE),
    ],
)
def test_remove_task_sets_desired_state(
    state: TaskState, desired: DesiredState, after: DesiredState
) -> None:
    node_id = None if state is TaskState.PENDING else NodeId("n1")
    store = MemoryStore(task("t1", state, desired, node_id=node_id))
    assert store.remove(remove_task, "t1").name == "web.1"
    assert [row.desired_state for row in store.tables.all(Task)] == [after]


# ----------------------------------------------------------------------------------- nodes


def change(store: MemoryStore, **changes: Any) -> Node:
    request = UpdateNodeRequest(request_id="r", ref="n1", **changes)
    return store.transact(lambda tx: update_node(tx, request))


def test_node_update_changes_only_specified_fields() -> None:
    store = MemoryStore(node(labels=(("disk", "ssd"), ("zone", "a"))))
    change(store, labels_set=(("disk", "tape"), ("b", "c")), labels_removed=("zone", "none"))
    [after] = store.tables.all(Node)
    assert after.labels == (("b", "c"), ("disk", "tape"))
    assert after.availability is Availability.ACTIVE
    change(store, availability=Availability.DRAIN)
    [after] = store.tables.all(Node)
    assert (after.availability, len(after.labels)) == (Availability.DRAIN, 2)
    version = after.version
    change(store, availability=Availability.DRAIN)
    assert [row.version for row in store.tables.all(Node)] == [version]


def test_job_deadline_requires_drained_node() -> None:
    store = MemoryStore(node())
    for availability, deadline_ns, message in (
        (None, 5, "is not drained; a job deadline applies only"),
        (Availability.PAUSE, 5, "is not drained; a job deadline applies only"),
        (Availability.DRAIN, -1, "must not be negative"),
    ):
        with pytest.raises(Rejected, match=message) as caught:
            change(store, availability=availability, job_deadline_ns=deadline_ns)
        assert caught.value.field == "job_deadline_ns"
    change(store, availability=Availability.DRAIN, job_deadline_ns=MAX_TIME_NS)
    assert [row.jobs_end_at_ns for row in store.tables.all(Node)] == [MAX_TIME_NS]
    change(store, availability=Availability.ACTIVE)
    assert [row.jobs_end_at_ns for row in store.tables.all(Node)] == [None]


def test_too_many_labels_and_stale_versions_are_rejected() -> None:
    store = MemoryStore(node())
    with pytest.raises(Rejected, match="too many labels: 65, the limit is 64") as caught:
        change(store, labels_set=tuple((f"k{n:02}", "") for n in range(65)))
    assert caught.value.field == "labels_set"
    with pytest.raises(CallError) as conflict:
        change(store, availability=Availability.PAUSE, version=99)
    assert conflict.value.code is Code.ABORTED


def test_removing_down_node_orphans_its_tasks() -> None:
    completed = replace(
        task("t2", node_id=NodeId("n1")), status=TaskStatus(state=TaskState.COMPLETE)
    )
    store = MemoryStore(
        node(), task("t1", TaskState.RUNNING, node_id=NodeId("n1")), completed, task("t3")
    )
    with pytest.raises(CallError, match="is ready; run "):
        store.remove(remove_node, "n1", kind=RemoveNodeRequest)
    down = replace(store.content()[0], state=NodeState.DOWN)
    store.transact(lambda tx: tx.update(down))
    assert store.remove(remove_node, "n1", kind=RemoveNodeRequest).name == "n1"
    assert {row.id: row.status.state for row in store.tables.all(Task)} == {
        "t1": TaskState.ORPHANED,
        "t2": TaskState.COMPLETE,
        "t3": TaskState.NEW,
    }
    assert list(store.tables.all(Node)) == []


def test_remove_node_rejects_manager() -> None:
    store = MemoryStore(node(role=NodeRole.MANAGER, state=NodeState.DOWN))
    with pytest.raises(CallError, match="is a manager") as caught:
        store.remove(remove_node, "n1", kind=RemoveNodeRequest)
    assert caught.value.code is Code.FAILED_PRECONDITION


# ---------------------------------------------------------------------------------- stacks


def test_deploy_reports_its_changes() -> None:
    store = MemoryStore()
    first = store.deploy(service_spec("a"), service_spec("b"))
    assert (first.created, first.stack.revision) == (("a", "b"), 1)
    second = store.deploy(service_spec("a"), service_spec("c", replicas=2))
    assert second.created == ("c",)
    assert second.unchanged == ("a",)
    assert (second.retained, second.removed, second.stack.revision) == (("b",), (), 2)
    third = store.deploy(service_spec("a", replicas=5), service_spec("c"), prune=True)
    assert (third.updated, third.removed, third.retained) == (("a", "c"), ("b",), ())
    assert not store.service("b").is_removing, "pruned services are removed last"
    store.complete()
    assert store.service("b").is_removing
    assert {row.stack_id for row in store.tables.all(Service)} == {"id1"}


def test_identical_deploy_is_a_noop() -> None:
    store = MemoryStore()
    store.deploy(service_spec("a"))
    before = store.content()
    assert store.deploy(service_spec("a")).unchanged == ("a",)
    assert store.content() == before


def test_redeploy_keeps_replica_count_if_file_omits_it() -> None:
    store = MemoryStore()

    def deploy() -> Any:
        return store.deploy(service_spec("a"), service_spec("b"), preserve_replicas=("a", "b"))

    assert deploy().created == ("a", "b")
    assert store.service("a").spec.replicas == 1
    store.update(service_spec("a", replicas=4))
    again = deploy()
    assert (again.unchanged, again.scaled_down) == (("a", "b"), ())
    assert store.service("a").spec.replicas == 4
    assert again.stack.revision == 1
    with pytest.raises(Rejected, match=r"^spec\.preserve_replicas\[0\]: service 'c' not found"):
        store.deploy(service_spec("a"), preserve_replicas=("c",))


def test_deploy_reports_scaled_down_services() -> None:
    store = MemoryStore()
    store.deploy(service_spec("a", replicas=4), service_spec("b"), service_spec("c", replicas=2))
    response = store.deploy(service_spec("a"), service_spec("b", replicas=2), service_spec("c"))
    assert response.scaled_down == (
        ScaledDown(name="a", before=4, after=1),
        ScaledDown(name="c", before=2, after=1),
    )


def test_forced_update_is_not_repeated_by_later_updates() -> None:
    store = MemoryStore()
    store.deploy(service_spec())
    assert store.update(spec_with(force_update=1)).task_revision == 2
    assert store.deploy(service_spec()).unchanged == ("web",)
    assert store.update(service_spec(replicas=2)).task_revision == 2
    assert store.update(spec_with(force_update=2)).task_revision == 4


BAD_STACKS: list[tuple[ServiceSpec, str]] = [
    (service_spec("c", replicas=-1), "spec.services[1].replicas"),
    (service_spec("ok"), "spec.services[1].name"),
    (service_spec("alone"), "spec.services[1].name"),
    (
        service_spec("c", ports=(Port(target=1, published=99),)),
        "spec.services[1].ports[0].published",
    ),
]


@pytest.mark.parametrize(("bad", "field"), BAD_STACKS)
def test_invalid_deploy_changes_nothing_and_names_the_field(bad: ServiceSpec, field: str) -> None:
    store = MemoryStore()
    store.create(service_spec("alone", ports=(Port(target=1, published=99),)))
    before = store.content()
    with pytest.raises((Rejected, CallError)) as caught:
        store.deploy(service_spec("ok"), bad)
    error: Any = caught.value
    assert (error.field if isinstance(error, Rejected) else error.details["field"]) == field
    assert field in str(error)
    assert store.content() == before


@pytest.mark.parametrize("is_reversed", [False, True])
def test_port_can_move_between_services_of_a_stack(is_reversed: bool) -> None:
    store = MemoryStore()
    port = (Port(target=80, published=8080),)
    store.deploy(service_spec("a", ports=port), service_spec("b"))
    specs = [service_spec("a"), service_spec("b", ports=port)]
    response = store.deploy(*(reversed(specs) if is_reversed else specs))
    assert sorted(response.updated) == ["a", "b"]


def test_port_of_pruned_service_can_be_reused() -> None:
    """This happens when a service of a stack is renamed."""
    store = MemoryStore()
    port = (Port(target=80, published=8080),)
    store.deploy(service_spec("web", ports=port))
    with pytest.raises(CallError, match="port 8080/tcp is already published by service 'web'"):
        store.deploy(service_spec("www", ports=port))
    response = store.deploy(service_spec("www", ports=port), prune=True)
    assert (response.created, response.removed) == (("www",), ("web",))


def test_deploy_fails_while_service_is_being_removed() -> None:
    store = MemoryStore()
    store.deploy(service_spec("a"))
    store.remove(remove_stack, "shop")
    assert list(store.tables.all(Stack)) == []
    assert store.service("a").is_removing
    with pytest.raises(CallError, match="try again shortly") as caught:
        store.deploy(service_spec("a"))
    assert caught.value.code is Code.FAILED_PRECONDITION
