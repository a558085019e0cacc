"""Service revisions: which changes start an update, and what a rollback restores."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import RollbackServiceRequest
from skep.domain.rows.objects import Service
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.hooks import Hook
from skep.domain.spec.rules import Claim
from skep.domain.spec.service import (
    FailureAction,
    HttpRoute,
    Placement,
    Platform,
    Port,
    PortMode,
    RestartPolicy,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.errors import CallError, Code
from skep.manager.api.control.core.services import rollback_service
from skep.manager.orchestration.services.revisions import spec_of, specs_needed
from skep.manager.workloads.stacks.core.releases.rollback import roll_back_alone
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import service_spec


def release(image: str, **changes: Any) -> ServiceSpec:
    base = service_spec(**changes)
    return replace(base, task=replace(base.task, run=replace(base.task.run, image=image)))


def with_placement(base: ServiceSpec, **placement: Any) -> ServiceSpec:
    return replace(base, task=replace(base.task, placement=Placement(**placement)))


def with_run(base: ServiceSpec, **run: Any) -> ServiceSpec:
    return replace(base, task=replace(base.task, run=replace(base.task.run, **run)))


def roll_back(store: MemoryStore, revision: int | None = None, **fields: Any) -> Service:
    request = RollbackServiceRequest(request_id="r", ref="web", revision=revision, **fields)
    return store.transact(lambda tx: rollback_service(tx, request))


def set_state(store: MemoryStore, state: UpdateState) -> UpdateStatus:
    """Set the update state, as the orchestrator would."""
    service = store.service()
    assert service.update is not None
    status = replace(service.update, state=state)
    store.transact(lambda tx: tx.update(replace(store.service(), update=status)))
    return status


def status_of(store: MemoryStore) -> UpdateStatus:
    status = store.service().update
    assert status is not None
    return status


HOST_PORT = Port(target=80, published=8080, mode=PortMode.HOST)
V1 = release("v1")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("new", "is_rolled_out"),
    [
        (release("v2"), True),
        (release("v1", replicas=9, labels=(("a", "c"),)), False),
        (release("v1", labels=(("a", "b"),)), False),
        (release("v1", update=UpdatePolicy(parallelism=7)), False),
        (release("v1", ports=(Port(target=80, published=8080),)), True),
        (release("v1", ports=(HOST_PORT,)), True),
        (replace(V1, task=replace(V1.task, restart=RestartPolicy(delay_ns=1))), False),
        (with_run(V1, stop_grace_ns=1), False),
        (with_run(V1, stop_signal="SIGINT"), False),
        (with_run(V1, drain_timeout_ns=0), False),
        (replace(V1, task=replace(V1.task, force_update=1)), True),
        (with_placement(V1, constraints=("node.role == worker",)), False),
        (with_placement(V1, max_replicas_per_node=2), False),
        (with_placement(V1, preferences=("node.labels.zone",)), True),
        (with_placement(V1, platforms=(Platform(os="linux"),)), True),
    ],
)
def test_only_changes_that_need_new_tasks_start_an_update(
    new: ServiceSpec, is_rolled_out: bool
) -> None:
    store = MemoryStore()
    store.create(V1)
    service = store.update(new)
    assert service.revision == 2
    assert service.task_revision == (2 if is_rolled_out else 1)
    assert (service.update is not None) == is_rolled_out
    assert service.previous_revision == 1


def test_returning_to_earlier_task_spec_reuses_its_task_revision() -> None:
    """Tasks that still run that revision are up to date and need no replacement."""
    store = MemoryStore()
    store.create(V1)
    store.update(release("v2"))
    store.update(release("v1", replicas=5))
    service = store.service()
    assert (service.revision, service.task_revision) == (3, 1)


def test_base_revision_is_last_spec_that_finished_rolling_out() -> None:
    store = MemoryStore()
    store.create(V1)
    for image in ("v2", "v3"):
        store.update(release(image))
    assert (status_of(store).revision, status_of(store).base_revision) == (3, 1)
    set_state(store, UpdateState.PAUSED)
    store.update(release("v4"))
    assert status_of(store).base_revision == 1
    set_state(store, UpdateState.COMPLETED)
    store.update(release("v5"))
    assert (status_of(store).revision, status_of(store).base_revision) == (5, 4)


def test_scaling_does_not_change_update_state() -> None:
    store = MemoryStore()
    store.create(V1)
    store.update(release("v2"))
    initial = status_of(store)
    store.update(release("v2", replicas=5))
    assert status_of(store) == initial
    paused = set_state(store, UpdateState.PAUSED)
    store.update(release("v2", replicas=6))
    assert status_of(store) == paused


@pytest.mark.parametrize("state", [UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED])
def test_reapplying_the_same_spec_resumes_a_paused_update(state: UpdateState) -> None:
    store = MemoryStore()
    store.create(V1)
    store.update(release("v2"))
    paused = set_state(store, state)
    service = store.update(release("v2"))
    assert service.revision == 2
    assert status_of(store).state is UpdateState.UPDATING
    assert status_of(store).started_at_ns > paused.started_at_ns
    # A label change also resumes the update, unlike scaling.
    set_state(store, state)
    store.update(release("v2", labels=(("a", "b"),)))
    assert status_of(store).state is UpdateState.UPDATING


@pytest.mark.parametrize("state", [UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED])
def test_changing_stop_or_restart_policy_does_not_resume_a_paused_update(
    state: UpdateState,
) -> None:
    store = MemoryStore()
    store.create(V1)
    store.update(release("v2"))
    set_state(store, state)
    longer = with_run(release("v2"), stop_grace_ns=60 * SECOND_NS)
    for spec in (
        longer,
        replace(longer, task=replace(longer.task, restart=RestartPolicy(delay_ns=1))),
    ):
        store.update(spec)
        assert status_of(store).state is state


# -------------------------------------------------------------------------------- stop policy


def policy_of(store: MemoryStore, task_revision: int) -> tuple[str, int]:
    """Return the stop signal and the grace period in seconds for a task revision."""
    spec = spec_of(store.tables, store.service().id, task_revision)
    assert spec is not None
    return spec.task.run.stop_signal, spec.task.run.stop_grace_ns // SECOND_NS


def test_latest_stop_policy_applies_to_all_tasks() -> None:
    store = MemoryStore()
    store.create(with_run(V1, stop_grace_ns=SECOND_NS))
    store.update(with_run(V1, stop_grace_ns=20 * SECOND_NS))
    assert policy_of(store, 1) == ("", 20)
    store.update(with_run(release("v2"), stop_grace_ns=30 * SECOND_NS, stop_signal="SIGINT"))
    assert [policy_of(store, number) for number in (1, 3)] == [("SIGINT", 30)] * 2


def test_pre_stop_hook_is_per_revision_and_does_not_replace_tasks() -> None:
    """The hook's command may exist only in that revision's image."""

    def commands(store: MemoryStore, task_revision: int) -> list[str]:
        spec = spec_of(store.tables, store.service().id, task_revision)
        assert spec is not None
        return [hook.command[0] for hook in spec.task.run.pre_stop]

    store = MemoryStore()
    store.create(V1)
    store.update(with_run(V1, pre_stop=(Hook(command=("leave",)),)))
    assert (store.service().task_revision, commands(store, 1)) == (1, ["leave"])
    store.update(with_run(release("v2"), pre_stop=(Hook(command=("part",)),)))
    assert store.service().task_revision == 3
    assert [commands(store, number) for number in (1, 3)] == [["leave"], ["part"]]


def test_changing_a_start_hook_replaces_tasks() -> None:
    store = MemoryStore()
    store.create(V1)
    for number, name in enumerate(("pre_start", "post_start"), 2):
        store.update(with_run(V1, **{name: (Hook(command=("x",)),)}))
        assert store.service().task_revision == number


def test_rollback_keeps_stop_policy_of_abandoned_revision() -> None:
    store = MemoryStore()
    store.create(with_run(V1, stop_grace_ns=SECOND_NS))
    store.update(with_run(release("v2"), stop_grace_ns=60 * SECOND_NS, stop_signal="SIGINT"))
    roll_back(store)
    assert [policy_of(store, number) for number in (1, 2)] == [("", 1), ("SIGINT", 60)]
    store.update(replace(store.service().spec, replicas=2))
    assert policy_of(store, 2) == ("SIGINT", 60)
    # A later change to the stop policy applies to all tasks again.
    store.update(with_run(store.service().spec, stop_grace_ns=5 * SECOND_NS))
    assert [policy_of(store, number) for number in (1, 2)] == [("", 5)] * 2


def test_manual_rollback_swaps_current_and_previous_spec() -> None:
    store = MemoryStore()
    store.create(V1)
    store.update(release("v2", rollback=UpdatePolicy(parallelism=3)))
    set_state(store, UpdateState.COMPLETED)
    rolled_back = roll_back(store)
    assert (rolled_back.spec, rolled_back.revision, rolled_back.task_revision) == (V1, 3, 1)
    assert rolled_back.previous_revision == 2
    assert status_of(store) == UpdateStatus(
        state=UpdateState.ROLLBACK_STARTED,
        revision=2,
        base_revision=1,
        rollback_revision=3,
        # The rollback policy of the abandoned spec, with defaults filled in.
        policy=UpdatePolicy(
            parallelism=3, failure_action=FailureAction.PAUSE, order=UpdateOrder.STOP_FIRST
        ),
        started_at_ns=status_of(store).started_at_ns,
        message="manually requested rollback",
        reason="manually requested rollback",
        is_requested=True,
    )
    assert roll_back(store).spec == release("v2", rollback=UpdatePolicy(parallelism=3))


def test_invalid_rollback_is_rejected_and_changes_nothing() -> None:
    store = MemoryStore()
    store.create(release("v1", ports=(Port(target=80, published=8080),)))
    cases: list[tuple[int | None, dict[str, Any], Code, str]] = [
        (None, {}, Code.FAILED_PRECONDITION, "has no previous spec"),
        (7, {}, Code.NOT_FOUND, "no revision 7; available revisions: 1"),
        (1, {}, Code.FAILED_PRECONDITION, "is identical to the current spec"),
    ]
    for revision, fields, code, text in cases:
        with pytest.raises(CallError, match=text) as caught:
            roll_back(store, revision, **fields)
        assert caught.value.code is code
    store.update(release("v2"))
    with pytest.raises(CallError, match="has been modified") as caught:
        roll_back(store, version=1)
    assert caught.value.code is Code.ABORTED
    store.create(service_spec("other", ports=(Port(target=80, published=8080),)))
    with pytest.raises(CallError, match="8080/tcp is already published by service 'other'"):
        roll_back(store)
    assert store.service().revision == 2


@pytest.mark.parametrize(
    ("mine", "theirs", "is_refused"),
    [
        (PortMode.INGRESS, PortMode.INGRESS, True),
        (PortMode.INGRESS, PortMode.HOST, True),
        (PortMode.HOST, PortMode.INGRESS, True),
        # The scheduler keeps their tasks on different nodes.
        (PortMode.HOST, PortMode.HOST, False),
    ],
)
def test_services_may_share_only_host_mode_ports(
    mine: PortMode, theirs: PortMode, is_refused: bool
) -> None:
    store = MemoryStore()
    store.create(service_spec("other", ports=(Port(target=1, published=8080, mode=theirs),)))
    spec = service_spec(ports=(Port(target=2, published=8080, mode=mine),))
    if is_refused:
        with pytest.raises(CallError, match="already published by service 'other'"):
            store.create(spec)
    else:
        store.create(spec)


def test_specs_needed_lists_specs_that_can_still_produce_tasks() -> None:
    store = MemoryStore()

    def needed() -> list[tuple[str, bool]]:
        specs = specs_needed(store.tables, store.service())
        return [(spec.task.run.image, is_old) for spec, is_old in specs]

    store.create(V1)
    assert needed() == [("v1", False)]
    store.update(release("v2"))
    assert needed() == [("v2", False), ("v1", True)], "the update may roll back"
    store.settle_update()
    assert needed() == [("v2", False)]
    store.abort_update(release("v3"))
    assert needed() == [("v2", False), ("v3", True)], (
        "a lost task of that revision would be replaced"
    )
    store.stop_tasks()
    assert needed() == [("v2", False)]


def test_service_records_when_it_claimed_a_host() -> None:
    """The time lets every node determine which of two services claimed the host first."""
    store = MemoryStore()
    store.create(V1)
    routed = replace(V1, routes=(HttpRoute(host="shop.org"),))
    store.update(routed)
    claims = (Claim(requests="Host(`shop.org`)", since_ns=store.service().updated_at_ns),)
    assert store.service().claims == claims
    assert store.update(replace(routed, replicas=3)).claims == claims
    set_state(store, UpdateState.COMPLETED)
    store.update(V1)
    assert store.service().claims == ()
    assert roll_back(store).claims != claims


def test_no_automatic_rollback_when_task_spec_is_unchanged() -> None:
    store = MemoryStore()
    store.create(V1)
    store.update(release("v2"))
    service = store.update(V1)
    store.transact(lambda tx: roll_back_alone(tx, service))
    assert store.service().revision == service.revision


def test_automatic_rollback_restores_the_whole_spec() -> None:
    store, first = MemoryStore(), with_run(V1, stop_grace_ns=SECOND_NS)
    store.create(first)
    store.update(with_run(release("v2"), stop_grace_ns=2 * SECOND_NS))
    store.update(with_run(release("v2"), stop_grace_ns=60 * SECOND_NS))
    store.transact(lambda tx: roll_back_alone(tx, store.service()))
    assert store.service().spec == first
