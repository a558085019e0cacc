"""The mutation that starts a rolling upgrade."""

from __future__ import annotations

from skep.domain.compatibility import check_package_release
from skep.domain.rows.nodes import Node
from skep.domain.rows.operations import Operation, OperationKind
from skep.domain.rows.upgrades import (
    DEFAULT_TIMEOUT_NS,
    Upgrade,
    UpgradeNodesRequest,
    UpgradeTarget,
)
from skep.explain.operations import display_id
from skep.explain.text import join_names
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import rolling
from skep.manager.operations.core.step import NewId, create, list_states
from skep.manager.operations.upgrades.core import steps

# Maps uname(1) architectures to their Debian names.
ARCHS = {"x86_64": "amd64", "aarch64": "arm64"}


def upgrade_nodes(tx: Transaction, request: UpgradeNodesRequest, new_id: NewId) -> Operation:
    """Start a rolling upgrade, or return the one in progress if it covers the request.

    Raises:
        CallError: A node does not exist or cannot be upgraded, or another upgrade is in progress.
        Rejected: The selection, the release or the timeout is invalid.
    """
    timeout_ns = DEFAULT_TIMEOUT_NS if request.timeout_ns is None else request.timeout_ns
    rolling.check_timeout(timeout_ns)
    nodes = rolling.select_nodes(tx, request.nodes, is_all=request.all)
    check_package_release(request.release)
    for other, upgrade in list_states(tx, Upgrade):
        names = {*upgrade.done, *upgrade.skipped, *(target.name for target in upgrade.pending)}
        is_same = (upgrade.release, set(upgrade.packages)) == (
            request.release,
            set(request.packages),
        )
        if is_same and not other.canceled_by and names >= {node.name for node in nodes}:
            return other
        raise failed_precondition(
            f"the {other.title} is in progress; wait for it, or cancel it with 'skep operation "
            f"cancel {display_id(other)}'"
        )
    if problems := [
        f"{node.name}: {why}" for node in nodes if (why := _find_problem(node, request))
    ]:
        raise failed_precondition(
            f"nothing was upgraded: {'; '.join(problems)}; use --node to upgrade individual nodes"
        )
    targets = (UpgradeTarget(id=node.id, name=node.name, arch=_get_arch(node)) for node in nodes)
    subject = "all nodes" if request.all else join_names([node.name for node in nodes])
    operation = Operation(
        id=new_id(),
        kind=OperationKind.UPGRADE,
        subject=f"{subject} to {request.release}",
        upgrade=Upgrade(
            release=request.release,
            packages=request.packages,
            pending=tuple(targets),
            timeout_ns=timeout_ns,
        ),
    )
    return create(tx, operation, new_id).operation


def _find_problem(node: Node, request: UpgradeNodesRequest) -> str:
    if not node.runs_tasks:
        return "no agent is running; install the package manually"
    if not node.is_responsive:
        return f"it is {node.status}; try again when it is ready"
    has_package = any(package.arch == _get_arch(node) for package in request.packages)
    if not (has_package or steps.has_agent_release(node, request.release)):
        return f"node architecture is {_get_arch(node)}; provide a package for that architecture"
    return ""


def _get_arch(node: Node) -> str:
    return ARCHS.get(node.description.arch, node.description.arch)
