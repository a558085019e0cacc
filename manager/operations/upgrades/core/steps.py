"""The state machine of a rolling upgrade.

Workers are upgraded first, then managers, and the leader last. Every node can therefore read the
new release's format before it is written, and leadership changes only once.

Each node is claimed (QUEUED), receives its package from a client (PREPARING), installs it
(INSTALLING), and is done when its agent and its manager report the release. An upload changes
nothing until its last message, so PREPARING is preemptible, and INSTALLING is committed before that
message is forwarded. An installation outlives its stream, its client and the leader, so only the
node's report or the timeout ends that phase. RECOVERING waits for a manager that has been restarted
but does not respond yet, without a claim on its node.
"""

from __future__ import annotations

from skep.domain.base import lookup, replace
from skep.domain.rows.nodes import RELEASE_ATTRIBUTE, Node, NodeState
from skep.domain.rows.operations import OperationPhase, OperationWait, WaitReason
from skep.domain.rows.upgrades import Upgrade, UpgradeTarget
from skep.domain.tasktext import Text
from skep.explain.operations import describe_wait
from skep.explain.text import format_duration, join_names
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.operations.core import claims, rolling
from skep.manager.operations.core.step import Step, list_states

_SEE_LOGS = "see 'journalctl -u skep-upgrade -u skep-agent -u skep-manager' on that node"


def advance(step: Step[Upgrade]) -> None:
    """Take the next step, if one is due."""
    if step.phase is OperationPhase.QUEUED:
        # The leader may have changed.
        step.update(pending=tuple(sorted(step.state.pending, key=lambda row: _rank(step, row))))
    target = step.state.pending[0]
    node = step.tx.get(Node, target.id)
    if node is None:
        fail(step, f"{target.name} was removed from the cluster")
    else:
        _STEPS[step.phase](step, node)


def fail(step: Step[Upgrade], reason: Text) -> None:
    """End an upgrade. The nodes that have been upgraded keep the new release."""
    step.update(needs_upload=False)
    step.finish(
        reason + f" (not completed: {join_names([row.name for row in step.state.pending])})"
    )


def cancel(step: Step[Upgrade], force: bool) -> None:
    """Skip the remaining nodes. Unless forced, wait for a node that is installing the package.

    Raises:
        CallError: `force` is set, but the node is installing the package and is not down.
    """
    node = step.tx.get(Node, step.state.pending[0].id)
    is_installing = step.phase is OperationPhase.INSTALLING
    if force and is_installing and node is not None and node.state is not NodeState.DOWN:
        raise failed_precondition(
            f"{node.name} is installing the package; cancel without --force to skip the remaining "
            "nodes"
        )
    if force or step.phase in (OperationPhase.QUEUED, OperationPhase.PREPARING):
        fail(step, f"it was canceled by {step.operation.canceled_by}")


def find_recipient(view: View, node: Node, release: str, sha256: str) -> str:
    """Return the ID of the upgrade that needs this package on this node now.

    Raises:
        CallError: There is no such upgrade.
    """
    for operation, upgrade in list_states(view, Upgrade):
        target = upgrade.pending[0]
        if upgrade.needs_upload and operation.is_admitted and target.id == node.id:
            checksums = {row.sha256 for row in upgrade.packages if row.arch == target.arch}
            if release != upgrade.release or sha256 not in checksums:
                raise failed_precondition(f"the {operation.title} was started with another package")
            return operation.id
    raise failed_precondition(f"no upgrade is waiting for a package for {node.name}")


def start_installation(step: Step[Upgrade]) -> None:
    """Record that the current node is about to get the end of its package."""
    step.update(needs_upload=False)
    step.enter(OperationPhase.INSTALLING)


def has_agent_release(node: Node, release: str) -> bool:
    """Return whether a node's agent is connected and runs a release."""
    return node.is_responsive and lookup(node.description.attributes, RELEASE_ATTRIBUTE) == release


def _claim_node(step: Step[Upgrade], node: Node) -> None:
    if wait := rolling.find_election_wait(step, node):
        step.wait(wait)
    elif _is_upgraded(step, node):
        step.update(skipped=(*step.state.skipped, node.name))
        _finish_node(step)
    elif rolling.claim_node(step, node.id):
        step.enter(OperationPhase.PREPARING)
        _await_upload(step, node)


def _await_upload(step: Step[Upgrade], node: Node) -> None:
    obstacle = _find_obstacle(step, node)
    wait = obstacle or OperationWait(
        reason=WaitReason.USER,
        subject=f"upload the package for {node.name}",
        detail=f"waiting for 'skep upgrade' to send the package to {node.name}",
    )
    if rolling.is_overdue(step, step.state.timeout_ns):
        limit = format_duration(step.state.timeout_ns)
        cause = f": {obstacle.detail or describe_wait(obstacle)}" if obstacle else ""
        fail(step, f"{node.name} did not receive the package within {limit}{cause}")
    else:
        step.update(needs_upload=obstacle is None)
        step.wait(replace(wait, is_preemptible=True))


def _await_release(step: Step[Upgrade], node: Node) -> None:
    upgrade = step.state
    # The package restarts the agent last.
    has_installed = has_agent_release(node, upgrade.release) and node.id in step.leader.unreachable
    detail = f"waiting for {node.name} to report {upgrade.release}"
    wait = OperationWait(reason=WaitReason.NODE, subject=node.name, detail=detail)
    if has_installed:
        wait = rolling.wait_for_manager(step, node)
    if _is_upgraded(step, node):
        step.update(done=(*upgrade.done, node.name))
        _finish_node(step)
    elif has_installed and step.phase is OperationPhase.INSTALLING:
        step.claim([claims.on_maintenance(exclusive=True)])
        step.enter(OperationPhase.RECOVERING)
    elif rolling.is_overdue(step, upgrade.timeout_ns):
        limit = format_duration(upgrade.timeout_ns)
        advice = wait.detail if wait.reason is WaitReason.USER else _SEE_LOGS
        fail(step, f"{node.name} did not report {upgrade.release} within {limit}: {advice}")
    else:
        step.wait(replace(wait, is_preemptible=step.phase is OperationPhase.RECOVERING))


_STEPS = {
    OperationPhase.QUEUED: _claim_node,
    OperationPhase.PREPARING: _await_upload,
    OperationPhase.INSTALLING: _await_release,
    OperationPhase.RECOVERING: _await_release,
}
PHASES = tuple(_STEPS)


def _finish_node(step: Step[Upgrade]) -> None:
    step.update(pending=step.state.pending[1:])
    if not step.state.pending:
        step.finish()
    elif step.operation.canceled_by:
        fail(step, f"it was canceled by {step.operation.canceled_by}")
    else:
        step.claim(())
        step.enter(OperationPhase.QUEUED)


def _rank(step: Step[Upgrade], target: UpgradeTarget) -> tuple[bool, bool, str]:
    node = step.tx.get(Node, target.id)
    return target.id == step.leader.node_id, bool(node and node.control_address), target.name


def _is_upgraded(step: Step[Upgrade], node: Node) -> bool:
    """Return whether a node's agent runs the release, and its manager too, as a voter."""
    leader, release = step.leader, step.state.release
    is_voting = node.id not in leader.unreachable and node.id not in leader.learners
    is_manager_done = is_voting and leader.releases.get(node.id) == release
    return has_agent_release(node, release) and (is_manager_done or not node.control_address)


def _find_obstacle(step: Step[Upgrade], node: Node) -> OperationWait | None:
    """Return why a node must not install its package now, if there is a reason."""
    upgrade, leader = step.state, step.leader
    if (arch := upgrade.pending[0].arch) not in {package.arch for package in upgrade.packages}:
        raise failed_precondition(f"{node.name} needs a package for the architecture {arch}")
    if not node.is_responsive:
        return rolling.wait_for_connection(node)
    if not node.control_address:
        return None
    voters = [row for row in step.tx.all(Node) if row.control_address]
    voters = [row for row in voters if row.id not in leader.learners]
    peers = [row for row in voters if row.id != node.id]
    lost = sorted(row.name for row in peers if row.id in leader.unreachable)
    # With one or two managers, a restart interrupts the cluster for a few seconds in any case.
    if len(peers) - len(lost) >= min(len(voters) // 2 + 1, len(peers)):
        return rolling.find_election_wait(step, node)
    names = join_names(lost)
    detail = f"restarting {node.name} would lose quorum, because {names} cannot be reached"
    return OperationWait(reason=WaitReason.NODE, subject=names, detail=detail)
