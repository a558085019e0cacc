"""Rules that keep renames, rollbacks and removals from losing or corrupting data."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NodeId, ServiceId, replace
from skep.domain.messages.control import DeployStackRequest
from skep.domain.rows.handovers import ServiceHandover, Successor
from skep.domain.rows.holds import VolumeLock
from skep.domain.rows.objects import AnonymousMount, Service, Volume
from skep.domain.rows.releases import ReleaseKind
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.domain.spec.jobs import JobStatus, Run, Schedule
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import (
    FailureAction,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount
from skep.errors import CallError, Rejected
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.stacks.core import removal
from skep.manager.workloads.stacks.core.handover import storage as renames
from skep.manager.workloads.stacks.core.handover.steps import advance_handovers
from skep.manager.workloads.stacks.core.previews import isolation, lifecycle
from skep.manager.workloads.stacks.core.releases import downgrades
from skep.manager.workloads.stacks.core.releases.dependencies import DependencyChecker
from skep.manager.workloads.stacks.core.releases.progress import continue_stack
from tests.support.ledger import build_ledger, copy_on, lost_with
from tests.unit.manager.api.control.memorystore import MemoryStore, fail_release
from tests.unit.manager.build import node, task
from tests.unit.manager.states import (
    NOW_NS,
    begin,
    make_mount,
    make_release,
    make_revision,
    make_service,
    make_spec,
    make_stack,
    make_stack_revision,
    make_volume,
)

DATA = make_mount("shop_data")
OLD, NEW = make_spec("old", DATA), make_spec("new", DATA)
UPDATE = StackUpdate(state=UpdateState.UPDATING, revision=2, base_revision=1)
JOB = ServiceMode.REPLICATED_JOB
SCHEDULE = Schedule(cron="0 0 * * *")
ACTIVE = JobStatus(runs=(Run(number=1, revision=1, desired=1, started_at_ns=0),))


def is_removing(view: View, name: str) -> bool:
    service = view.named(Service, name)
    assert service is not None
    return service.is_removing


def get_volume(view: View, name: str) -> Volume:
    volume = view.named(Volume, name)
    assert volume is not None
    return volume


def get_update(view: View) -> StackUpdate:
    stack = view.named(Stack, "shop")
    assert stack is not None
    assert stack.update is not None
    return stack.update


def make_anonymous_volume(*services: str, stack: str = "shop", **fields: Any) -> Volume:
    mount = AnonymousMount(target="/data", services=services, slot=1)
    return make_volume("anonymous", stack, anonymous=mount, **fields)


def make_places(*places: tuple[str, int, str]) -> dict[str, Any]:
    """Return a `ledger` field with a usable and a lost copy for each (service, slot, node)."""
    copies = (
        build(node, name, slot) for build in (copy_on, lost_with) for name, slot, node in places
    )
    return {"ledger": build_ledger(*copies)}


def renamed_to(*names: str) -> ServiceHandover:
    heirs = tuple(Successor(name=name, is_heir=True, is_stop_first=True) for name in names)
    return ServiceHandover(successors=heirs, is_pruned=True)


def list_places(volume: Volume) -> set[tuple[str, int, str]]:
    places = {
        (place.service_name, place.slot, str(place.node_id)) for place in volume.ledger.usable
    }
    assert {
        (place.service_name, place.slot, place.copy.node_name) for place in volume.ledger.waiting
    } == places
    return places


def rename(tx: Transaction, new: ServiceSpec, *dropped: Service) -> dict[str, bool]:
    """Return the predecessors of `new`, and whether it now owns an anonymous volume of each."""
    names = [row.name for row in dropped]
    heirs = renames.apply_renames(tx, StackSpec(name="shop", services=(new,)), dropped, names)
    owners = [row.anonymous.services for row in tx.all(Volume) if row.anonymous]
    return {name: (name, new.name) in owners for name in names if name in heirs}


@pytest.mark.parametrize("exists", [False, True])
def test_successor_inherits_locations_and_keeps_its_own_only_if_it_exists(exists: bool) -> None:
    others, own = {("old", 1, "n1"), ("peer", 1, "n2")}, ("new", 3, "n4")
    volume = make_volume("shop_data", **make_places(*sorted(others), own))
    old = make_service(OLD)
    tx = begin(old, volume, *([make_service(make_spec("new"))] if exists else []))
    stack = StackSpec(name="shop", services=(NEW,))
    renames.apply_renames(tx, stack, (old,), ("old",))
    kept = {*others, own} if exists else others
    assert list_places(get_volume(tx, "shop_data")) == {*kept, ("new", 1, "n1")}


@pytest.mark.parametrize(
    ("stack", "places"),
    [("shop", {("new", 1, "n1")}), ("bank", {("old", 1, "n1"), ("new", 1, "n1")})],
)
def test_finished_rename_forgets_only_the_old_owner_in_its_stack(
    stack: str, places: set[tuple[str, int, str]]
) -> None:
    fields = make_places(("old", 1, "n1"), ("new", 1, "n1"))
    volume = make_anonymous_volume("old", "new", stack=stack, **fields)
    tx = begin(make_service(OLD, is_removing=True), make_service(NEW), volume)
    renames.settle_owners(tx, make_stack(), set())
    assert list_places(get_volume(tx, volume.name)) == places


@pytest.mark.parametrize(
    ("new", "is_rename", "inherits"),
    [
        (make_spec("new", make_mount(""), image="other"), True, True),
        (make_spec("former", image="other"), True, True),
        (make_spec("new", make_mount("anonymous"), image="other"), True, False),
        (make_spec("new", make_mount("", target="/cache"), image="other"), False, False),
    ],
    ids=["same target", "former owner", "mounted by name", "unrelated"],
)
def test_anonymous_volume_follows_a_rename_to_another_image(
    new: ServiceSpec, is_rename: bool, inherits: bool
) -> None:
    mount = AnonymousMount(target="/data", services=("old",), slot=1, former_services=("former",))
    old = make_service(make_spec("old", make_mount("")))
    tx = begin(make_stack(), old, make_volume("anonymous", anonymous=mount))
    matches = rename(tx, new, old)
    assert list(matches.values()) == ([inherits] if is_rename else [])


@pytest.mark.parametrize(
    ("current", "successors", "is_rename"),
    [(make_spec("new"), (), True), (NEW, ("new",), True), (NEW, (), False)],
    ids=["takes over", "unfinished rename", "already shared"],
)
def test_existing_service_can_be_a_successor(
    current: ServiceSpec, successors: tuple[str, ...], is_rename: bool
) -> None:
    old = make_service(OLD, handover=renamed_to(*successors))
    tx = begin(make_stack(), old, make_service(current))
    matches = rename(tx, NEW, old)
    assert bool(matches) is is_rename


@pytest.mark.parametrize(("schedule", "job"), [(SCHEDULE, JobStatus()), (None, ACTIVE)])
def test_job_that_can_still_write_must_be_pruned(schedule: Schedule | None, job: JobStatus) -> None:
    old = make_service(replace(OLD, mode=JOB, schedule=schedule), job=job)
    stack = StackSpec(name="shop", services=(replace(NEW, mode=JOB),))
    with pytest.raises(CallError, match="both would write to it"):
        renames.apply_renames(begin(old), stack, (old,), ())


@pytest.mark.parametrize(
    ("state", "desired", "is_handed_over"),
    [
        (TaskState.READY, DesiredState.READY, True),
        (TaskState.PREPARING, DesiredState.READY, False),
        (TaskState.RUNNING, DesiredState.SHUTDOWN, False),
    ],
)
def test_old_service_runs_until_its_successor_is_prepared(
    state: TaskState, desired: DesiredState, is_handed_over: bool
) -> None:
    successor = task("t", state, desired, service_id=ServiceId("new"), node_id=NodeId("n1"))
    tx = begin(make_service(OLD, handover=renamed_to("new")), make_service(NEW), successor, node())
    stack = replace(make_stack(), spec=StackSpec(name="shop", services=(NEW,)))
    advance_handovers(tx, stack, DependencyChecker(tx, stack, UPDATE, tx.now_ns), set())
    assert is_removing(tx, "old") is is_handed_over


def test_manual_rollback_warns_about_scheduled_jobs_only() -> None:
    def find_downgrades(schedule: Schedule | None) -> tuple[str, ...]:
        target = replace(OLD, mode=JOB, schedule=schedule)
        stack = make_stack("shop", make_spec("old", DATA, image="app:2"))
        tx = begin(stack, make_stack_revision(stack), make_service(target, is_removing=True))
        return downgrades.downgraded_services(tx, stack, StackSpec(name="shop", services=(target,)))

    assert find_downgrades(SCHEDULE) == ("old",)
    assert find_downgrades(None) == ()


def mark_started(store: MemoryStore, name: str) -> None:
    service = store.service(name)
    store.transact(lambda tx: tx.update(replace(service, started_revision=service.revision)))


@pytest.mark.parametrize("has_started", [True, False])
def test_pruned_service_returns_with_a_newer_version_that_has_started(has_started: bool) -> None:
    store, newer = MemoryStore(), make_spec("old", DATA, image="app:2")
    store.deploy(OLD)
    store.complete()
    store.deploy(newer)
    if has_started:
        mark_started(store, "old")
    store.deploy(make_spec("web"), prune=True)
    [before] = (change.before for change in store.release().changes if change.before)
    assert before.task.run.image == ("app:2" if has_started else "app:1")


def test_failure_action_of_the_failed_service_pauses_the_stack() -> None:
    store, policy = MemoryStore(), UpdatePolicy(failure_action=FailureAction.PAUSE)
    store.deploy(OLD)
    store.complete()
    store.deploy(OLD, replace(make_spec("web"), update=policy))
    store.transact(lambda tx: fail_release(tx, "shop", "web"))
    assert get_update(store.tables).state is UpdateState.PAUSED


@pytest.mark.parametrize(
    ("job", "removed", "is_removed"),
    [(JobStatus(), ("new",), True), (ACTIVE, ("new",), False), (JobStatus(), (), False)],
    ids=["new", "still running", "existed before"],
)
def test_rollback_removes_only_new_jobs_that_have_finished(
    job: JobStatus, removed: tuple[str, ...], is_removed: bool
) -> None:
    update = replace(UPDATE, state=UpdateState.ROLLBACK_STARTED, removed=removed)
    release = make_release(update, kind=ReleaseKind.ROLLBACK)
    tx = begin(make_stack(), release, make_service(replace(NEW, mode=JOB), job=job))
    continue_stack(tx, "shop", lambda: "id")
    assert is_removing(tx, "new") is is_removed


@pytest.mark.parametrize("stack", ["shop", "bank"])
def test_prune_leaves_a_service_of_another_stack_with_the_same_name(stack: str) -> None:
    release = make_release(replace(UPDATE, removed=("old",), author="manager local"))
    tx = begin(make_stack(), release, make_service(OLD, stack))
    continue_stack(tx, "shop", lambda: "id")
    assert is_removing(tx, "old") is (stack == "shop")


def test_removal_waits_for_dependents_and_leaves_other_stacks() -> None:
    dependency = Dependency(service="web", on="db", condition=Condition.STARTED)
    stack = make_stack(spec=StackSpec(name="shop", dependencies=(dependency,)), is_removing=True)
    running = task("t", TaskState.RUNNING, service_id=ServiceId("web"), node_id=NodeId("n1"))
    services = (make_service(make_spec("web")), make_service(make_spec("db")))
    tx = begin(stack, node(), running, *services, make_service(make_spec("vault"), "bank"))
    removal.continue_removal(tx, stack)
    assert [is_removing(tx, name) for name in ("web", "db", "vault")] == [True, False, False]


def test_removal_does_not_wait_for_a_service_of_another_stack_with_the_same_name() -> None:
    dependency = Dependency(service="web", on="db", condition=Condition.STARTED)
    stack = make_stack(spec=StackSpec(name="shop", dependencies=(dependency,)))
    running = task("t", TaskState.RUNNING, service_id=ServiceId("web"), node_id=NodeId("n1"))
    services = (make_service(make_spec("web"), "bank"), make_service(make_spec("db")))
    tx = begin(stack, node(), running, *services)
    removal.remove(tx, stack)
    assert [is_removing(tx, name) for name in ("web", "db")] == [False, True]


@pytest.mark.parametrize(
    ("expires_at_ns", "is_expired"), [(None, False), (NOW_NS + 1, False), (NOW_NS, True)]
)
def test_only_an_expired_preview_loses_its_volumes(
    expires_at_ns: int | None, is_expired: bool
) -> None:
    stack = make_stack(expires_at_ns=expires_at_ns)
    tx = begin(stack, make_volume("shop_data"))
    lifecycle.expire(tx, stack)
    assert get_volume(tx, "shop_data").is_expired is is_expired
    assert (tx.get(Stack, stack.id) is None) is is_expired


def test_expired_volume_is_kept_while_a_service_mounts_it() -> None:
    volume = make_volume("shop_data", is_expired=True)
    assert lifecycle.find_expiry_blocker(begin(volume, make_service(OLD)), volume)
    assert not lifecycle.find_expiry_blocker(begin(volume), volume)


def test_expired_volume_is_kept_while_an_operation_has_it() -> None:
    lock = VolumeLock(operation_id="o", activity="moved")
    volume = make_volume("shop_data", is_expired=True, lock=lock)
    assert "is being moved" in lifecycle.find_expiry_blocker(begin(volume), volume)


def test_stack_that_reuses_the_volume_of_a_preview_protects_it_from_later_previews() -> None:
    stack = make_stack()
    tx = begin(stack, make_volume("shop_data", is_from_preview=True))
    lifecycle.extend_lifetime(tx, stack, DeployStackRequest(request_id="r", spec=stack.spec))
    assert not get_volume(tx, "shop_data").is_from_preview


@pytest.mark.parametrize(
    ("name", "lifetime_ns", "message"),
    [
        ("shop", 1, "must be named"),
        ("shop-pr", None, "requires a lifetime"),
        ("shop-pr", 0, "positive"),
    ],
)
def test_invalid_preview_is_rejected(name: str, lifetime_ns: int | None, message: str) -> None:
    request = DeployStackRequest(
        request_id="r",
        spec=StackSpec(name=name, services=(make_spec(f"{name}_web"),)),
        lifetime_ns=lifetime_ns,
        preview=PreviewSpec(stack="shop", name="pr"),
    )
    with pytest.raises(Rejected, match=message):
        lifecycle.check(begin(), None, isolation.isolate(begin(), request)[0])


def test_named_storage_decides_who_inherits_an_anonymous_volume() -> None:
    old, other = (
        make_service(make_spec("old", make_mount(""))),
        make_service(make_spec("other", DATA)),
    )
    tx = begin(make_stack(), old, other, make_anonymous_volume("old"))
    matches = rename(tx, NEW, old, other)
    assert matches == {"other": False}


@pytest.mark.parametrize(
    ("replicas", "successors", "inherits"), [(1, (), False), (2, (), True), (1, ("new",), True)]
)
def test_scaled_up_service_inherits_only_from_a_scaled_or_renamed_service(
    replicas: int, successors: tuple[str, ...], inherits: bool
) -> None:
    old = make_service(
        make_spec("old", make_mount(""), replicas=replicas), handover=renamed_to(*successors)
    )
    new = make_spec("new", make_mount(""), replicas=2)
    tx = begin(
        make_stack(),
        old,
        make_anonymous_volume("old"),
        *([make_service(new)] if successors else []),
    )
    matches = rename(tx, new, old)
    assert any(matches.values()) is inherits


def test_mounting_an_anonymous_volume_by_name_does_not_take_ownership() -> None:
    old, volume = make_service(OLD), make_anonymous_volume("old")
    new = make_spec("new", make_mount(volume.name))
    tx = begin(old, volume)
    stack = StackSpec(name="shop", services=(new,))
    renames.apply_renames(tx, stack, (old,), ("old",))
    assert get_volume(tx, volume.name).anonymous == volume.anonymous


def test_manual_rollback_warns_about_storage_that_a_later_spec_dropped() -> None:
    started, current = make_spec("old", DATA, image="app:2"), make_spec("old", image="app:3")
    service = make_service(current, revision=3, task_revision=3, started_revision=2)
    stack = make_stack("shop", current)
    tx = begin(stack, service, make_revision(started, 2), make_revision(current, 3))
    target = StackSpec(name="shop", services=(OLD,))
    assert downgrades.downgraded_services(tx, stack, target) == ("old",)


@pytest.mark.parametrize(("mounts", "is_restored"), [((DATA,), False), ((), True)])
def test_rollback_does_not_restore_a_second_writer_of_retained_storage(
    mounts: tuple[Mount, ...], is_restored: bool
) -> None:
    store = MemoryStore()
    store.deploy(make_spec("old", *mounts))
    store.complete()
    store.deploy(NEW, prune=True)
    old = store.service("old")
    store.transact(lambda tx: tx.remove(Service, old.id))
    mark_started(store, "new")
    store.transact(lambda tx: fail_release(tx, "shop", "new"))
    [stack] = store.tables.all(Stack)
    assert {spec.name for spec in stack.spec.services} == (
        {"new", "old"} if is_restored else {"new"}
    )
