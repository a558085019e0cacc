"""Traces of rolling upgrades. The tests play the part of the machines and of the client."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, NodeId
from skep.domain.rows.nodes import RELEASE_ATTRIBUTE
from skep.domain.rows.objects import UnlockKey
from skep.domain.rows.operations import Operation, OperationPhase, OperationPriority
from skep.domain.rows.upgrades import Upgrade, UpgradeNodesRequest, UpgradePackage
from skep.domain.tasktext import reveal
from skep.errors import CallError
from skep.explain.operations import describe_status
from skep.manager.operations import transitions
from skep.manager.operations.core.step import LeaderFacts, Step
from skep.manager.operations.upgrades.core import api, steps
from skep.manager.workloads.resources.core.autolock import ROW_ID
from tests.trace.support import reboots
from tests.trace.support.events import stage
from tests.trace.support.operations import IDS, take_step
from tests.trace.support.reboots import NAMES, change, is_granted, use_node
from tests.trace.support.stage import Stage

__all__ = ["stage"]

OLD, NEW = "1.0.0", "2.0.0"
TIMEOUT_S = 20


class Machines:
    """The nodes n1, n2 and n3, of which n1 leads, and their latest upgrade."""

    def __init__(self, stage: Stage) -> None:
        self.stage, self.id = stage, ""
        self.releases: dict[str, str] = {}
        for name in NAMES:
            self.restart_agent(name, OLD)

    def restart_agent(self, name: str, release: str = NEW) -> None:
        reboots.boot(self.stage, name, "first", (RELEASE_ATTRIBUTE, release))

    def add_managers(self, *names: str) -> None:
        for name in names:
            self.restart_agent(name, OLD)
            change(self.stage, name, control_address=f"{name}:7410")
            self.releases[name] = OLD

    def start(self, *names: str, sha256: str = "abc", arch: str | None = None) -> str:
        arch = api._get_arch(self.stage.node("n1")) if arch is None else arch
        request = UpgradeNodesRequest(
            request_id="r",
            release=NEW,
            packages=(UpgradePackage(arch=arch, sha256=sha256),),
            nodes=names,
            all=not names,
            timeout_ns=TIMEOUT_S * SECOND_NS,
        )
        self.id = self.stage.store.commit(
            lambda tx: api.upgrade_nodes(tx, request, IDS.__next__)
        ).id
        return self.id

    @property
    def operation(self) -> Operation:
        operation: Operation | None = self.stage.store.tables.get(Operation, self.id)
        assert operation is not None
        return operation

    @property
    def state(self) -> Upgrade:
        assert self.operation.upgrade is not None
        return self.operation.upgrade

    def run(self, seconds: int = 4, unreachable: Collection[str] = (), **facts: Any) -> Operation:
        leader = LeaderFacts(NodeId("n1"), unreachable, 999 * SECOND_NS, releases=self.releases)
        for _ in range(seconds):
            if not self.operation.is_finished:
                take_step(self.stage, self.id, transitions.advance, leader._replace(**facts))
            self.stage.advance(1)
        return self.operation

    def upload(self, name: str) -> None:
        assert steps.find_recipient(self.stage.store.tables, self.stage.node(name), NEW, "abc")
        take_step(self.stage, self.id, steps.start_installation)

    def cancel(self, *, force: bool = False) -> None:
        take_step(self.stage, self.id, lambda step: transitions.cancel(step, "ada", force=force))


@pytest.fixture
def machines(stage: Stage) -> Machines:
    return Machines(stage)


def test_workers_go_first_and_the_leader_last(machines: Machines) -> None:
    machines.add_managers("n1", "n2")
    machines.restart_agent("n4")
    machines.start()
    for name in ("n3", "n2", "n1"):
        machines.run()
        machines.upload(name)
        machines.restart_agent(name)
        machines.releases[name] = NEW
    assert machines.run().phase is OperationPhase.COMPLETED
    assert (machines.state.done, machines.state.skipped) == (("n3", "n2", "n1"), ("n4",))


@pytest.mark.parametrize("missing", ["agent", "manager", "connection", "vote", "contact"])
def test_node_is_upgraded_only_when_agent_and_manager_are(machines: Machines, missing: str) -> None:
    machines.add_managers("n1", "n2")
    machines.start("n2")
    machines.run()
    machines.upload("n2")
    machines.restart_agent("n2", OLD if missing == "agent" else NEW)
    machines.releases["n2"] = OLD if missing == "manager" else NEW
    if missing == "connection":
        machines.stage.mark_down("n2")
    unreachable, learners = ["n2"] * (missing == "contact"), ["n2"] * (missing == "vote")
    assert not machines.run(4, unreachable, learners=learners).is_finished
    machines.restart_agent("n2")
    machines.releases["n2"] = NEW
    assert machines.run().phase is OperationPhase.COMPLETED


@pytest.mark.parametrize(
    ("reachable", "is_allowed"),
    [("1", True), ("11", True), ("10", False), ("111", True), ("110", False), ("11110", True)],
)
def test_manager_is_restarted_only_if_quorum_remains(
    machines: Machines, reachable: str, is_allowed: bool
) -> None:
    names = [f"n{number + 1}" for number in range(len(reachable))]
    machines.add_managers(*names)
    machines.start("n1")
    lost = [name for name, flag in zip(names, reachable, strict=True) if flag == "0"]
    machines.run(4, lost)
    assert machines.state.needs_upload is is_allowed
    assert is_allowed or f"{names[-1]} cannot be reached" in machines.run(TIMEOUT_S, lost).error


def test_new_leader_accepts_no_upload_until_it_knows_the_quorum(machines: Machines) -> None:
    machines.add_managers("n1", "n2", "n3")
    machines.start("n2")
    machines.run()
    machines.run(1, leading_ns=0)
    with pytest.raises(CallError, match="no upgrade is waiting"):
        machines.upload("n2")


@pytest.mark.parametrize("key", ["key", ""])
def test_locked_manager_delays_the_upgrade_but_no_backup(machines: Machines, key: str) -> None:
    machines.add_managers("n1", "n2", "n3")
    machines.stage.store.commit(lambda tx: tx.create(UnlockKey(id=ROW_ID, key=key)))
    machines.start()
    machines.run()
    machines.upload("n2")
    machines.restart_agent("n2")
    assert ("run 'skep unlock'" in describe_status(machines.run(4, ["n2"]))) is bool(key)
    assert is_granted(machines.stage, use_node(machines.stage, "n2", OperationPriority.PROTECTIVE))
    error = machines.run(TIMEOUT_S, ["n2"]).error
    assert reveal(error).startswith("n2 did not report 2.0.0 within 20 s")
    assert ("run 'skep unlock'" in error) is bool(key)


def test_wait_for_the_package_yields_to_a_backup_and_is_bounded(machines: Machines) -> None:
    machines.start("n2")
    machines.run()
    backup = use_node(machines.stage, "n2", OperationPriority.PROTECTIVE)
    assert is_granted(machines.stage, backup)
    with pytest.raises(CallError, match="no upgrade is waiting"):
        machines.upload("n2")
    assert not machines.run(2 * TIMEOUT_S).is_finished
    take_step(machines.stage, backup, Step.finish)
    assert "waiting for 'skep upgrade'" in describe_status(machines.run())
    assert "n2 did not receive the package within 20 s" in machines.run(TIMEOUT_S).error


@pytest.mark.parametrize("reports", [True, False])
def test_installing_node_keeps_its_claim_until_it_reports_or_times_out(
    machines: Machines, reports: bool
) -> None:
    stage = machines.stage
    machines.start("n2", "n3")
    machines.run()
    machines.upload("n2")
    machines.cancel()
    with pytest.raises(CallError, match="is installing"):
        machines.cancel(force=True)
    backup = use_node(stage, "n2", OperationPriority.PROTECTIVE)
    reboots.start(stage, "n1")
    # The timeout starts again with each leader.
    assert machines.run(2 * TIMEOUT_S, leading_ns=0).phase is OperationPhase.INSTALLING
    assert not is_granted(stage, backup)
    assert "waiting for the upgrade of n2" in describe_status(reboots.run(stage))
    if reports:
        machines.restart_agent("n2")
    assert machines.run().phase is OperationPhase.CANCELED
    assert machines.state.done == ("n2",) * reports
    assert is_granted(stage, backup)
    assert reboots.run(stage).phase is OperationPhase.REBOOTING


def test_forced_cancel_abandons_a_node_that_is_down(machines: Machines) -> None:
    machines.start("n2")
    machines.run()
    machines.upload("n2")
    machines.stage.mark_down("n2")
    machines.cancel(force=True)
    assert (machines.operation.phase, machines.operation.claims) == (OperationPhase.CANCELED, ())


def test_waits_for_the_reboot_of_another_node(machines: Machines) -> None:
    reboots.start(machines.stage, "n1")
    reboots.run(machines.stage)
    machines.start("n2")
    assert "waiting for the reboot of n1" in describe_status(machines.run(2 * TIMEOUT_S))
    assert not machines.state.needs_upload


def test_only_the_same_upgrade_can_be_joined(machines: Machines) -> None:
    first = machines.start("n1", "n2")
    assert machines.start("n2") == first
    with pytest.raises(CallError, match="is in progress"):
        machines.start("n1", "n2", sha256="other")
    with pytest.raises(CallError, match="is in progress"):
        machines.start()


def test_rejections_start_nothing(machines: Machines) -> None:
    with pytest.raises(CallError, match="provide a package for that architecture"):
        machines.start(arch="riscv64")
    machines.stage.mark_down("n3")
    with pytest.raises(CallError, match="nothing was upgraded: n3: it is down"):
        machines.start()
    assert not list(machines.stage.store.tables.all(Operation))
