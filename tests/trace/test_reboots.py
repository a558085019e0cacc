"""Traces of rolling reboots. The tests play the part of the machines."""

from __future__ import annotations

import pytest

from skep.domain.address import READINESS_LEAD_S
from skep.domain.base import ClusterId, NodeId, replace
from skep.domain.messages.session import SESSION_FORMAT, RegisterRequest
from skep.domain.rows.nodes import BOOT_ATTRIBUTE, REBOOT_ERROR_ATTRIBUTE, Availability, Node
from skep.domain.rows.objects import UnlockKey
from skep.domain.rows.operations import OperationPhase, OperationPriority, WaitReason
from skep.domain.rows.pool import POOL_ID, REPORT_ATTRIBUTE, Brick, StoragePool
from skep.domain.rows.reboots import InterruptionKind
from skep.domain.spec.service import Placement, ServiceMode
from skep.errors import CallError
from skep.explain.operations import describe_status
from skep.manager.operations import transitions
from skep.manager.operations.core.step import Step
from skep.manager.orchestration.dispatcher.core.nodes import directive_for, register
from skep.manager.workloads.resources.core.autolock import ROW_ID
from tests.trace.support.events import stage
from tests.trace.support.members import members, serving
from tests.trace.support.operations import take_step
from tests.trace.support.reboots import (
    NAMES,
    TIMEOUT_S,
    boot,
    change,
    get_reboot,
    is_granted,
    run,
    start,
    use_node,
)
from tests.trace.support.stage import Stage, spec

__all__ = ["stage"]


def reconnect(stage: Stage, name: str) -> None:
    """Open a new session, as the dispatcher does."""
    node = stage.node(name)
    request = RegisterRequest(
        format=SESSION_FORMAT,
        cluster_id=ClusterId("c1"),
        node_id=node.id,
        name=name,
        role=node.role,
        description=node.description,
        instance_id="i",
    )
    stage.store.commit(lambda tx: register(tx, request))


@pytest.fixture(autouse=True)
def _machines(stage: Stage) -> None:
    for name in NAMES:
        boot(stage, name)


def ordered(stage: Stage) -> list[str]:
    directives = {name: directive_for(stage.store.tables, NodeId(name)) for name in NAMES}
    return [name for name, directive in directives.items() if directive and directive.reboot]


def cancel(stage: Stage, *, force: bool = False) -> None:
    take_step(
        stage, get_reboot(stage).id, lambda step: transitions.cancel(step, "ada", force=force)
    )


def make_managers(stage: Stage) -> None:
    for name in NAMES:
        change(stage, name, control_address=f"{name}:7410")


@pytest.mark.parametrize("availability", Availability)
def test_only_a_new_boot_restores_the_availability(
    stage: Stage, availability: Availability
) -> None:
    stage.set_availability("n1", availability)
    start(stage, "n1")
    run(stage)
    stage.mark_down("n1")
    boot(stage, "n1", "first")
    assert run(stage).phase is OperationPhase.REBOOTING
    boot(stage, "n1", "second")
    assert run(stage).phase is OperationPhase.COMPLETED
    assert (stage.node("n1").availability, ordered(stage)) == (availability, [])


def test_empty_node_is_drained_for_a_while_before_its_order(stage: Stage) -> None:
    start(stage, "n1")
    assert "load balancers" in describe_status(run(stage, READINESS_LEAD_S))
    assert (stage.node("n1").availability, ordered(stage)) == (Availability.DRAIN, [])
    run(stage, 1)
    assert ordered(stage) == ["n1"]


def test_stops_if_a_node_does_not_return_while_there_is_a_leader(stage: Stage) -> None:
    start(stage, "n1", "n2")
    run(stage)
    stage.kill_node("n1")
    assert run(stage, TIMEOUT_S, leading_s=1).phase is OperationPhase.REBOOTING
    assert describe_status(run(stage)).startswith("n1 did not return within 20 s; n1 stays drained")
    assert ordered(stage) == []
    assert stage.node("n2").availability is Availability.ACTIVE


def test_error_of_the_agent_ends_only_its_own_reboot(stage: Stage) -> None:
    first = start(stage, "n1")
    run(stage)
    boot(stage, "n1", "first", (REBOOT_ERROR_ATTRIBUTE, f"{first.id}: inhibited"))
    assert describe_status(run(stage)) == "n1 failed to reboot: inhibited"
    assert stage.node("n1").availability is Availability.ACTIVE
    start(stage, "n1")
    assert run(stage).phase is OperationPhase.REBOOTING


def test_rejections_change_nothing(stage: Stage) -> None:
    stage.register("n2")
    stage.mark_down("n3")
    for name, error in (("n2", "reboot it manually"), ("n3", "it is down")):
        with pytest.raises(CallError, match=error):
            start(stage, "n1", name)
    change(stage, "n2", description=replace(stage.node("n2").description, address="127.32.0.2"))
    with pytest.raises(CallError, match="local cluster"):
        start(stage, "n2")
    start(stage, "n1")
    with pytest.raises(CallError, match="in progress"):
        start(stage, "n1")


@pytest.mark.parametrize("mode", [ServiceMode.REPLICATED, ServiceMode.GLOBAL])
def test_pinned_service_needs_confirmation_and_must_recover(
    stage: Stage, mode: ServiceMode
) -> None:
    stage.create(spec(mode=mode, placement=Placement(constraints=("node.id==n1",))))
    stage.run()
    with pytest.raises(CallError, match="not confirmed: web"):
        start(stage, "n1")
    start(stage, "n1", accept=True)
    assert run(stage).phase is OperationPhase.REBOOTING
    assert not serving(stage, "web")
    boot(stage, "n1", "second")
    stage.workers[NodeId("n1")].is_alive = False
    assert describe_status(run(stage)) == "these services have not recovered: web"
    stage.workers[NodeId("n1")].is_alive = True
    assert run(stage).phase is OperationPhase.COMPLETED


def test_waits_for_the_disruption_budget_until_canceled(stage: Stage) -> None:
    stage.create(members())
    stage.run()
    stage.kill_node("n3")
    start(stage, "n1", accept=True)
    assert "disruption budget" in describe_status(run(stage, 2 * TIMEOUT_S))
    assert (len(serving(stage, "db")), ordered(stage)) == (2, [])
    cancel(stage)
    assert stage.node("n1").availability is Availability.ACTIVE


def test_cancel_finishes_the_node_that_is_rebooting(stage: Stage) -> None:
    start(stage, "n1", "n2")
    run(stage)
    cancel(stage)
    boot(stage, "n1", "second")
    reboot = run(stage)
    assert reboot.reboot is not None
    assert (reboot.reboot.done, reboot.phase, ordered(stage)) == (
        ("n1",),
        OperationPhase.CANCELED,
        [],
    )
    assert reboot.error == "it was canceled by ada (not completed: n2)"
    assert stage.node("n1").availability is Availability.ACTIVE


def test_operator_overrides_the_availability(stage: Stage) -> None:
    start(stage, "n1")
    run(stage, 1)
    stage.set_availability("n1", Availability.PAUSE)
    assert "availability of n1 was changed" in describe_status(run(stage))
    assert stage.node("n1").availability is Availability.PAUSE
    start(stage, "n2")
    run(stage)
    stage.set_availability("n2", Availability.DRAIN)
    boot(stage, "n2", "second")
    assert run(stage).phase is OperationPhase.COMPLETED
    assert stage.node("n2").availability is Availability.DRAIN


def test_manager_that_fails_during_the_drain_prevents_the_reboot(stage: Stage) -> None:
    make_managers(stage)
    start(stage, "n1")
    run(stage, 1)
    assert "no quorum" in describe_status(run(stage, TIMEOUT_S + 2, unreachable="n2"))
    assert (stage.node("n1").availability, ordered(stage)) == (Availability.ACTIVE, [])


def reconnect_after_order(stage: Stage) -> None:
    """Order n1 to reboot, and let it reconnect without a reboot while n2 is unreachable."""
    make_managers(stage)
    start(stage, "n1")
    run(stage)
    assert ordered(stage) == ["n1"]
    reconnect(stage, "n1")
    assert ordered(stage) == []
    assert "no quorum" in describe_status(run(stage, unreachable="n2"))
    assert ordered(stage) == []


def test_order_is_repeated_only_after_a_new_check(stage: Stage) -> None:
    reconnect_after_order(stage)
    assert (describe_status(run(stage)), ordered(stage)) == ("waiting for node n1", ["n1"])


def test_node_that_reboots_while_its_order_is_suspended_is_recognized(stage: Stage) -> None:
    reconnect_after_order(stage)
    boot(stage, "n1", "second")
    reconnect(stage, "n1")
    assert (run(stage).phase, ordered(stage)) == (OperationPhase.COMPLETED, [])
    assert stage.node("n1").availability is Availability.ACTIVE


def test_suspended_order_times_out_with_its_reason(stage: Stage) -> None:
    reconnect_after_order(stage)
    reboot = run(stage, TIMEOUT_S, unreachable="n2")
    assert (reboot.phase, ordered(stage)) == (OperationPhase.FAILED, [])
    assert "no quorum" in describe_status(reboot)
    assert stage.node("n1").availability is Availability.DRAIN


def test_new_leader_waits_until_it_knows_which_managers_respond(stage: Stage) -> None:
    make_managers(stage)
    start(stage, "n1")
    run(stage, READINESS_LEAD_S)
    for _ in ("first order", "repeated order"):
        run(stage, 2, leading_s=0)
        assert ordered(stage) == []
        run(stage, 2)
        assert ordered(stage) == ["n1"]
        reconnect(stage, "n1")


def test_confirmation_names_the_traffic_of_the_only_relay(stage: Stage) -> None:
    change(stage, "n1", control_address="n1:7410", is_relay=True)
    with pytest.raises(CallError, match="traffic that it relays"):
        start(stage, "n1")


def test_next_node_waits_until_the_manager_is_unlocked(stage: Stage) -> None:
    make_managers(stage)
    stage.store.commit(lambda tx: tx.create(UnlockKey(id=ROW_ID, key="key")))
    reboot = start(stage, "n1", "n2", accept=True).reboot
    assert reboot is not None
    assert reboot.pending[0].accepted == (InterruptionKind.LOCKED_MANAGER,)
    run(stage)
    boot(stage, "n1", "second")
    assert "skep unlock" in describe_status(run(stage, unreachable="n1"))
    run(stage)
    assert ordered(stage) == ["n2"]


def test_next_storage_node_waits_for_a_new_comparison(stage: Stage) -> None:
    def report(text: str) -> None:
        for name in NAMES:
            boot_id = dict(stage.node(name).description.attributes)[BOOT_ATTRIBUTE]
            boot(stage, name, boot_id, (REPORT_ATTRIBUTE, f"applied 1, checked {text}"))

    bricks = tuple(Brick(node_id=NodeId(name), address="10.0.0.1") for name in NAMES)
    stage.store.commit(lambda tx: tx.create(StoragePool(id=POOL_ID, bricks=bricks, applied=1)))
    report("0")
    start(stage, "n1", "n2")
    run(stage)
    boot(stage, "n1", "second")
    for text in ("0", "1, behind: 0"):
        report(text)
        assert "in sync" in describe_status(run(stage))
    report("1")
    run(stage)
    assert ordered(stage) == ["n2"]


def test_waits_for_an_operation_that_uses_the_node(stage: Stage) -> None:
    move = use_node(stage, "n1", OperationPriority.NORMAL)
    assert is_granted(stage, move)
    start(stage, "n1")
    assert "waiting for the move of data" in describe_status(run(stage, 2 * TIMEOUT_S))
    assert stage.node("n1").availability is Availability.ACTIVE
    take_step(stage, move, Step.finish)
    assert run(stage).phase is OperationPhase.REBOOTING


def test_backup_borrows_the_node_during_the_drain_and_delays_the_order(stage: Stage) -> None:
    stage.create(spec(mode=ServiceMode.GLOBAL_JOB))
    stage.run()
    start(stage, "n1")
    run(stage)
    assert not is_granted(stage, use_node(stage, "n1", OperationPriority.NORMAL))
    backup = use_node(stage, "n1", OperationPriority.PROTECTIVE)
    assert is_granted(stage, backup)
    stage.remove("web")
    wait = run(stage, 2 * TIMEOUT_S).waiting_for
    assert wait is not None
    assert (wait.reason, wait.operation_id, ordered(stage)) == (WaitReason.OPERATION, backup, [])
    take_step(stage, backup, Step.finish)
    run(stage)
    assert ordered(stage) == ["n1"]


def test_nothing_starts_on_a_node_from_its_order_until_it_returns(stage: Stage) -> None:
    start(stage, "n1", "n2")
    run(stage)
    backup = use_node(stage, "n1", OperationPriority.PROTECTIVE)
    assert not is_granted(stage, backup)
    stage.mark_down("n1")
    run(stage)
    assert not is_granted(stage, backup)
    assert is_granted(stage, use_node(stage, "n2", OperationPriority.NORMAL))
    boot(stage, "n1", "second")
    assert run(stage, 1).phase is OperationPhase.RECOVERING
    assert is_granted(stage, backup)


def test_forced_cancel_abandons_only_a_lost_node_and_leaves_it_drained(stage: Stage) -> None:
    start(stage, "n1", "n2")
    run(stage)
    with pytest.raises(CallError, match="may be shutting down"):
        cancel(stage, force=True)
    stage.mark_down("n1")
    cancel(stage, force=True)
    reboot = get_reboot(stage)
    assert (reboot.phase, reboot.claims, ordered(stage)) == (OperationPhase.CANCELED, (), [])
    assert "n1 stays drained" in reboot.warning
    assert stage.node("n1").availability is Availability.DRAIN


def test_waits_for_a_running_job(stage: Stage) -> None:
    stage.create(spec(mode=ServiceMode.GLOBAL_JOB))
    stage.run()
    start(stage, "n1")
    assert describe_status(run(stage)).startswith("waiting for jobs until")


@pytest.mark.parametrize("has_rejoined", [False, True])
def test_removed_node_stops_the_reboot(stage: Stage, has_rejoined: bool) -> None:
    start(stage, "n1", "n2")
    run(stage)
    stage.store.commit(lambda tx: tx.remove(Node, "n1"))
    if has_rejoined:
        stage.register("n1")
    assert describe_status(run(stage)) == "n1 was removed from the cluster"
