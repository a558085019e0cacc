"""`skep upgrade`: installs a Skep release one node at a time.

Workers are upgraded first, then managers, and the leader last. Every node can therefore read the
new release's format before it is written, and leadership changes only once. A node is done when its
agent and its manager report the new release. Rerunning the command resumes the upgrade.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from skep import client
from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.cluster import UpgradeOptions
from skep.cli.terminal import output
from skep.client import Cluster
from skep.domain.base import lookup
from skep.domain.messages.managers import ManagerRole, ManagerView
from skep.domain.rows.nodes import RELEASE_ATTRIBUTE, Node
from skep.errors import NODE_NOT_CONNECTED
from skep.machine.packages import PackageFile, read_package

# Maps uname(1) architectures to their Debian names.
ARCHS = {"x86_64": "amd64", "aarch64": "arm64"}
_SEE_LOGS = "see 'journalctl -u skep-upgrade -u skep-agent -u skep-manager' on that node"


class Target(NamedTuple):
    """A node to upgrade, and its manager if it has one."""

    node: Node
    manager: ManagerView | None

    def runs_release(self, release: str) -> bool:
        """Return whether the node's agent and manager both run this release."""
        manager = self.manager
        is_manager_done = manager is None or (
            manager.is_reachable
            and manager.role is not ManagerRole.LEARNER
            and manager.metrics is not None
            and manager.metrics.release == release
        )
        return (
            is_manager_done
            and self.node.is_responsive
            and lookup(self.node.description.attributes, RELEASE_ATTRIBUTE) == release
        )

    @property
    def order(self) -> tuple[int, str]:
        """The sort key: workers first, then managers, then the leader."""
        if self.manager is None:
            return 0, self.node.name
        return 2 if self.manager.role is ManagerRole.LEADER else 1, self.node.name

    @property
    def problem(self) -> str:
        """The reason why the node cannot be upgraded remotely, or "" if it can."""
        if not self.node.runs_tasks:
            return "no agent is running; install the package manually"
        if not self.node.is_responsive:
            return f"it is {self.node.status}; try again when it is ready"
        return ""


def targets(nodes: Iterable[Node], managers: Iterable[ManagerView]) -> list[Target]:
    """Return all nodes in upgrade order."""
    by_id = {manager.node_id: manager for manager in managers}
    return sorted(
        (Target(node, by_id.get(node.id)) for node in nodes), key=lambda target: target.order
    )


def quorum_problem(managers: Iterable[ManagerView], restarted: ManagerView) -> str:
    """Return why the manager cannot be restarted now, or "" if it can.

    With one or two managers, a restart interrupts the cluster for a few seconds, which is accepted.
    """
    voters = [manager for manager in managers if manager.role is not ManagerRole.LEARNER]
    others = [manager for manager in voters if manager.raft_id != restarted.raft_id]
    unreachable = [manager.name for manager in others if not manager.is_reachable]
    needed = min(len(voters) // 2 + 1, len(others))
    if len(others) - len(unreachable) >= needed:
        return ""
    return f"restarting it would lose quorum, because {', '.join(unreachable)} cannot be reached"


def upgrade(options: UpgradeOptions) -> None:
    """Upgrade the nodes one at a time."""
    if options.all == bool(options.nodes):
        raise Failure("specify the nodes to upgrade with either --node or --all", Exit.USAGE)
    packages = {package.arch: package for package in map(read_package, map(Path, options.files))}
    releases = sorted({package.release for package in packages.values()})
    if len(releases) > 1:
        raise Failure(
            f"all packages must be from the same release, but found: {', '.join(releases)}",
            Exit.USAGE,
        )

    async def script(cluster: Cluster) -> None:
        remaining = await _select_targets(cluster, options.nodes, packages)
        while remaining:
            # Recompute the order, because the leader may have changed.
            ordered = [target for target in await _targets(cluster) if target.node.id in remaining]
            if not ordered:
                break
            del remaining[ordered[0].node.id]
            await upgrade_node(cluster, ordered[0], packages, options.timeout)

    session.run(options, script)


async def _targets(cluster: Cluster) -> list[Target]:
    return targets(await cluster.nodes.list(), await cluster.managers.list())


async def _select_targets(
    cluster: Cluster, refs: list[str], packages: Mapping[str, PackageFile]
) -> dict[str, Target]:
    """Return the nodes that are not yet on the target version, keyed by ID.

    Raises Failure if any of them cannot be upgraded.
    """
    ids = {(await cluster.nodes.get(ref)).id for ref in refs}
    release = next(iter(packages.values())).release
    selected: dict[str, Target] = {}
    problems = []
    for target in await _targets(cluster):
        if refs and target.node.id not in ids:
            continue
        if target.runs_release(release):
            print(f"{target.node.name}: already running {release}", flush=True)
            continue
        selected[target.node.id] = target
        arch = ARCHS.get(target.node.description.arch, target.node.description.arch)
        problem = target.problem or (
            ""
            if arch in packages
            else f"node architecture is {arch}; provide a package for that architecture"
        )
        if problem:
            problems.append(f"{target.node.name}: {problem}")
    if problems:
        text = "; ".join(problems)
        raise Failure(
            f"nothing was upgraded: {text}; use --node to upgrade individual nodes", Exit.REFUSED
        )
    return selected


async def upgrade_node(
    cluster: Cluster, target: Target, packages: Mapping[str, PackageFile], timeout_s: float
) -> None:
    """Upgrade one node and wait until it reports the new release. Raises Failure."""
    name = target.node.name
    if target.manager is not None:
        problem = quorum_problem(await cluster.managers.list(), target.manager)
        if problem:
            raise Failure(f"cannot upgrade {name}: {problem}", Exit.REFUSED)
    package = packages[ARCHS.get(target.node.description.arch, target.node.description.arch)]
    has_autolock = target.manager is not None and bool(await cluster.autolock.unlock_key())
    progress = output.Progress()
    progress.update(f"{name}: installing {package.release}")
    deadline = time.monotonic() + timeout_s
    try:
        await _send_package(cluster, target, package, deadline)
        while not (
            (current := await _refresh_target(cluster, target))
            and current.runs_release(package.release)
        ):
            advice = _SEE_LOGS
            if has_autolock and not (current and current.manager and current.manager.is_reachable):
                advice = (
                    "its manager must be unlocked after the restart: run 'skep unlock' on that node"
                )
                progress.update(f"{name}: {advice}")
            if time.monotonic() > deadline:
                raise Failure(
                    f"{name} did not report {package.release} within {timeout_s:g} s; {advice}, "
                    "then try again",
                    Exit.TIMED_OUT,
                )
            await asyncio.sleep(session.POLL_INTERVAL_S)
    finally:
        progress.done()
    print(f"{name}: {package.release}", flush=True)


async def _send_package(
    cluster: Cluster, target: Target, package: PackageFile, deadline: float
) -> None:
    """Start the installation on a node. Raises Failure if the cluster rejects it.

    After its agent or the leader restarts, a node is listed as ready before it has reconnected. The
    request is then retried until the node is marked down or the monotonic `deadline` passes.
    """
    while True:
        try:
            await cluster.nodes.upgrade(target.node.id, package.release, package.data)
        except client.FailedPrecondition as error:
            if NODE_NOT_CONNECTED in error.details and time.monotonic() < deadline:
                current = await _refresh_target(cluster, target)
                if current is None or not current.problem:
                    await asyncio.sleep(session.POLL_INTERVAL_S)
                    continue
            raise Failure(f"cannot upgrade {target.node.name}: {error}", Exit.REFUSED) from None
        except (client.OutcomeUnknown, client.Unavailable):
            pass  # The node's agent or the leader is restarting.
        return


async def _refresh_target(cluster: Cluster, target: Target) -> Target | None:
    """Return the current state of a node and its manager, or None if no manager responds."""
    try:
        return next(
            (
                candidate
                for candidate in await _targets(cluster)
                if candidate.node.id == target.node.id
            ),
            None,
        )
    except (client.OutcomeUnknown, client.Unavailable):
        return None
