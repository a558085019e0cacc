"""How restores wait for other operations, give way to them, and report their outcome."""

from __future__ import annotations

import json

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.rows.backups import Backup
from skep.domain.rows.nodes import Availability
from skep.domain.rows.operations import (
    Operation,
    OperationClaim,
    OperationKind,
    OperationPhase,
    OperationPriority,
    OperationWait,
    WaitReason,
)
from skep.errors import Code
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import Step, create
from skep.manager.operations.driver import Driver
from skep.manager.operations.registry import get_driver
from skep.manager.operations.restores import jobs
from skep.manager.operations.restores.core.steps import JobResult
from tests.support.inprocess import Hold, Run
from tests.support.inprocess.restores import (
    STACK,
    Nodes,
    get_volume,
    is_running,
    kill_database_node,
    wait_for,
)
from tests.support.inprocess.restores import nodes as nodes
from tests.support.inprocess.shell import Shell, fail, succeed

pytestmark = pytest.mark.slow


OTHER = "other"
RECOVER = "volume recover shop_db --latest --allow-empty -y"
STALLED = OperationWait(reason=WaitReason.BUDGET, is_preemptible=True)


@pytest.fixture(autouse=True)
def _scripted_operation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the test drive operations of one kind, so that only their claims matter."""
    idle: Driver[Operation] = Driver(
        phases=(), advance=lambda step: None, fail=Step.finish, cancel=lambda step, force: None
    )
    for module in ("transitions", "actor"):
        monkeypatch.setattr(
            f"skep.manager.operations.{module}.get_driver",
            lambda kind: idle if kind is OperationKind.EVACUATION else get_driver(kind),
        )


def start_other(
    shell: Shell,
    claim: OperationClaim,
    wait: OperationWait | None = None,
    priority: OperationPriority = OperationPriority.NORMAL,
) -> None:
    def write(tx: Transaction) -> None:
        row = Operation(id=OTHER, kind=OperationKind.EVACUATION, priority=priority)
        step = create(tx, row, str)
        step.claim([claim])
        step.wait(wait)

    shell.cluster.write(write)


def finish_other(shell: Shell) -> None:
    shell.cluster.write(lambda tx: Step(tx, OTHER, str).finish())


def get(shell: Shell, operation_id: str) -> Operation:
    return next(row for row in shell.cluster.all(Operation) if row.id == operation_id)


def await_reason(shell: Shell, operation_id: str, reason: WaitReason) -> Operation:
    def is_waiting() -> bool:
        wait = get(shell, operation_id).waiting_for
        return wait is not None and wait.reason is reason

    shell.cluster.wait_until(is_waiting)
    return get(shell, operation_id)


def get_home(shell: Shell) -> NodeId:
    return get_volume(shell).ledger.usable[0].node_id


@pytest.mark.parametrize("failing", ["stage", "swap", ""])
def test_recovery_cancels_a_restore_on_a_dead_node(
    shell: Shell, nodes: Nodes, failing: str
) -> None:
    home, is_displaced = get_home(shell), failing != "stage"
    nodes.failing = {failing: Code.UNAVAILABLE}
    shell.cluster.agents.script("shop_db", Hold())
    restore_id = succeed(shell, "backup restore shop_data -yd")
    phases = {"stage": OperationPhase.STAGING, "swap": OperationPhase.SWAPPING}
    wait_for(shell, phases.get(failing, OperationPhase.STARTING))
    kill_database_node(shell)
    await_reason(shell, restore_id, WaitReason.NODE)

    nodes.failing = {"stage": Code.FAILED_PRECONDITION}
    assert "the data is still marked as lost" in fail(shell, RECOVER)
    assert get(shell, restore_id).phase is OperationPhase.CANCELED
    assert ("was not put back" in fail(shell, f"operation wait {restore_id}")) == is_displaced
    volume = get_volume(shell)
    assert (bool(volume.ledger.losses), volume.lock) == (True, None)
    assert volume.ledger.partial_nodes == ([home] if is_displaced else [])

    nodes.failing = {}
    shell.cluster.agents.script("shop_db", Run())
    succeed(shell, RECOVER)
    volume = get_volume(shell)
    assert (volume.ledger.losses, volume.ledger.partial_nodes) == ([], [])
    assert [(at.node_id, at.is_partial) for at in volume.ledger.old_copies] == [
        (home, is_displaced)
    ]
    assert is_running(shell, "shop_web")


def test_recovery_is_repeated_if_its_own_node_dies(shell: Shell, nodes: Nodes) -> None:
    kill_database_node(shell)
    nodes.failing = {"swap": Code.UNAVAILABLE}
    first_id = succeed(shell, f"{RECOVER}d")
    wait_for(shell, OperationPhase.SWAPPING)
    assert "already being restored" in fail(shell, RECOVER)
    state = get(shell, first_id).restore
    assert state is not None
    shell.cluster.kill_node(str(state.node_id).removesuffix("-id"))
    second_id = succeed(shell, f"{RECOVER}d")
    assert "has stopped" in fail(shell, f"operation wait {first_id}")
    nodes.failing = {}
    succeed(shell, f"operation wait {second_id}")


def test_it_waits_for_a_node_that_another_operation_has_claimed(shell: Shell, nodes: Nodes) -> None:
    home = get_home(shell)
    start_other(shell, claims.on_node(home, exclusive=True))
    succeed(shell, "backup verify shop_data")
    verification = shell.cluster.all(Operation)[-1].restore
    assert verification is not None
    assert verification.node_id != home
    nodes.actions.clear()
    restore_id = succeed(shell, "backup restore shop_data -yd")
    shell.cluster.advance(30)
    assert not await_reason(shell, restore_id, WaitReason.OPERATION).is_admitted
    assert (nodes.actions, get_volume(shell).lock) == ([], None)
    finish_other(shell)
    succeed(shell, f"operation wait {restore_id}")


def test_it_does_not_borrow_a_drained_node(shell: Shell, nodes: Nodes) -> None:
    name = get_home(shell).removesuffix("-id")
    start_other(shell, claims.on_node(get_home(shell), exclusive=True), STALLED)
    shell.cluster.put(shell.cluster.node(name), availability=Availability.DRAIN)
    restore_id = succeed(shell, "backup restore shop_data -yd --backup dump")
    shell.cluster.advance(1000)
    assert await_reason(shell, restore_id, WaitReason.OPERATION).claims == ()
    assert get(shell, OTHER).is_admitted
    assert not nodes.actions
    shell.cluster.put(shell.cluster.node(name), availability=Availability.ACTIVE)
    finish_other(shell)
    succeed(shell, f"operation wait {restore_id}")


def test_it_lends_its_volume_while_it_waits_for_a_budget(shell: Shell, nodes: Nodes) -> None:
    nodes.failing = {"stage": Code.UNAVAILABLE}
    restore_id = succeed(shell, "backup restore shop_data -yd")
    budget = "depends_on: [db], deploy: {replicas: 2}, x-disruption-budget: {max_unavailable: 1}"
    succeed(shell, f"stack deploy shop -c {shell.file(STACK.replace('depends_on: [db]', budget))}")
    nodes.failing = {}
    await_reason(shell, restore_id, WaitReason.BUDGET)
    nodes.actions.clear()
    start_other(shell, claims.on_volume("shop_data"), priority=OperationPriority.PROTECTIVE)
    await_reason(shell, restore_id, WaitReason.OPERATION)
    assert get(shell, OTHER).is_admitted
    assert is_running(shell, "shop_db")
    succeed(shell, f"stack deploy shop -c {shell.file(STACK)}")
    finish_other(shell)
    succeed(shell, f"operation wait {restore_id}")
    assert nodes.actions == ["stage", "swap", "commit"]


def test_it_drops_the_claims_that_it_no_longer_needs(shell: Shell, nodes: Nodes) -> None:
    home = get_home(shell)
    store = next(node.id for node in map(shell.cluster.node, ("w1", "w2")) if node.id != home)
    nodes.failing = {"stage": Code.UNAVAILABLE, "revert": Code.UNAVAILABLE}
    start_other(shell, claims.on_volume("shop_data"))
    restore_id = succeed(shell, "backup restore shop_data -yd")
    backup = shell.cluster.all(Backup)[-1]
    shell.cluster.put(backup, repository=replace(backup.repository, node_id=store))
    finish_other(shell)
    wait_for(shell, OperationPhase.STAGING)

    def list_keys() -> set[str]:
        return {claim.key for claim in get(shell, restore_id).claims}

    assert list_keys() == {"shop_data", home, store, "shop_db", "shop_web"}
    succeed(shell, f"operation cancel -d {restore_id}")
    assert list_keys() == {"shop_data", home}


def test_a_new_volume_that_was_used_while_it_waited_is_left_alone(
    shell: Shell, nodes: Nodes
) -> None:
    start_other(shell, claims.on_node(shell.cluster.node("w1").id, exclusive=True))
    restore_id = succeed(shell, "backup restore shop_data -d --to shop_copy --node w1")
    succeed(shell, "service create --name early --mount source=shop_copy,target=/data -- serve")
    finish_other(shell)
    assert "has started to use volume shop_copy" in fail(shell, f"operation wait {restore_id}")
    assert not nodes.actions
    assert get_volume(shell, "shop_copy").ledger.usable


def test_a_detached_verification_reports_everything(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run_check(*_: object) -> JobResult:
        return JobResult(error="the check exited with code 4", output="no rows")

    monkeypatch.setattr(jobs, "_run_check", run_check)
    succeed(shell, f"operation wait {succeed(shell, 'backup verify shop_data -d')}")
    assert "warning: the content was not checked" in shell.err
    verification_id = succeed(shell, "backup verify shop_data -d --check false")
    assert "exited with code 4" in fail(shell, f"operation wait {verification_id}")
    (row,) = json.loads(succeed(shell, f"operation ls --format json {verification_id}"))
    assert row["details"]["restore"]["output"] == "no rows"
