"""`skep upgrade`: installs a release of Skep, node by node.

Workers come first, then managers, and the leader last, so that every node can read the format of
the new release before it is written, and leadership changes once. A node is done when its agent and
its manager report the new release. Repeated, the command continues where it stopped.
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
from skep.domain import wire_text
from skep.domain.base import lookup
from skep.domain.messages.managers import ManagerRole, ManagerView
from skep.domain.rows.nodes import RELEASE_NOTE, Node, NodeState
from skep.machine.packages import PackageFile, read_package

# Architectures by uname(1), and their names in Debian.
ARCHS = {"x86_64": "amd64", "aarch64": "arm64"}
_SEE_LOGS = "there, see 'journalctl -u skep-upgrade -u skep-agent -u skep-manager'"


class Target(NamedTuple):
    """A node, and its manager if it has one."""

    node: Node
    manager: ManagerView | None

    def has(self, release: str) -> bool:
        """Whether all of the node runs this release."""
        manager = self.manager
        is_manager_done = manager is None or (
            manager.is_reachable
            and manager.role is not ManagerRole.LEARNER
            and manager.figures is not None
            and manager.figures.release == release
        )
        return (
            is_manager_done
            and self.node.state is NodeState.READY
            and lookup(self.node.description.notes, RELEASE_NOTE) == release
        )

    @property
    def order(self) -> tuple[int, str]:
        """Workers, managers, the leader."""
        if self.manager is None:
            return 0, self.node.name
        return 2 if self.manager.role is ManagerRole.LEADER else 1, self.node.name

    @property
    def problem(self) -> str:
        """Why the cluster can't upgrade it; "" if it can."""
        if not self.node.runs_tasks:
            return "it has no agent; install the package there by hand"
        if self.node.state is not NodeState.READY:
            return f"it is {self.node.state.value}; repeat this when it is back"
        return ""


def targets(nodes: Iterable[Node], managers: Iterable[ManagerView]) -> list[Target]:
    """All nodes, in the order in which they are upgraded."""
    by_id = {manager.node_id: manager for manager in managers}
    return sorted((Target(node, by_id.get(node.id)) for node in nodes), key=lambda one: one.order)


def quorum_problem(managers: Iterable[ManagerView], restarted: ManagerView) -> str:
    """Why this manager can't be restarted now; "" if it can. With one or two managers, a restart
    interrupts the cluster for a few seconds, which is accepted."""
    voters = [each for each in managers if each.role is not ManagerRole.LEARNER]
    others = [each for each in voters if each.raft_id != restarted.raft_id]
    silent = [each.name for each in others if not each.is_reachable]
    needed = min(len(voters) // 2 + 1, len(others))
    if len(others) - len(silent) >= needed:
        return ""
    return f"without it too few managers would be left: {', '.join(silent)} can't be reached"


def upgrade(options: UpgradeOptions) -> None:
    """Upgrade the nodes, one after the other."""
    if options.all == bool(options.nodes):
        raise Failure("name the nodes to upgrade by --node, or give --all instead", Exit.USAGE)
    packages = {package.arch: package for package in map(read_package, map(Path, options.files))}
    releases = sorted({package.release for package in packages.values()})
    if len(releases) > 1:
        raise Failure(f"these are packages of several releases: {', '.join(releases)}", Exit.USAGE)

    async def script(cluster: Cluster) -> None:
        left = await _chosen(cluster, options.nodes, packages)
        while left:
            # The leader may be another one by now.
            found = [one for one in await _targets(cluster) if one.node.id in left]
            if not found:
                break
            del left[found[0].node.id]
            await upgrade_node(cluster, found[0], packages, options.timeout)

    session.run(options, script)


async def _targets(cluster: Cluster) -> list[Target]:
    return targets(await cluster.nodes.list(), await cluster.managers.list())


async def _chosen(
    cluster: Cluster, refs: list[str], packages: Mapping[str, PackageFile]
) -> dict[str, Target]:
    """The nodes that have another release, by their ids. Raises Failure if one of them can't be
    upgraded."""
    ids = {(await cluster.nodes.get(ref)).id for ref in refs}
    release = next(iter(packages.values())).release
    chosen: dict[str, Target] = {}
    problems = []
    for one in await _targets(cluster):
        if refs and one.node.id not in ids:
            continue
        if one.has(release):
            print(f"{one.node.name}: has {release} already", flush=True)
            continue
        chosen[one.node.id] = one
        arch = ARCHS.get(one.node.description.arch, one.node.description.arch)
        problem = one.problem or (
            "" if arch in packages else f"it is {arch}; give that package as well"
        )
        if problem:
            problems.append(f"{one.node.name}: {problem}")
    if problems:
        text = "; ".join(problems)
        raise Failure(f"nothing was upgraded: {text}; --node upgrades single nodes", Exit.REFUSED)
    return chosen


async def upgrade_node(
    cluster: Cluster, one: Target, packages: Mapping[str, PackageFile], timeout_s: float
) -> None:
    """Upgrade one node, and wait until it is back. Raises Failure."""
    name = one.node.name
    if one.manager is not None:
        problem = quorum_problem(await cluster.managers.list(), one.manager)
        if problem:
            raise Failure(f"{name} is not upgraded: {problem}", Exit.REFUSED)
    package = packages[ARCHS.get(one.node.description.arch, one.node.description.arch)]
    has_autolock = one.manager is not None and bool(await cluster.autolock.unlock_key())
    progress = output.Progress()
    progress.say(f"{name}: installing {package.release}")
    ends = time.monotonic() + timeout_s
    try:
        await _send_package(cluster, one, package, ends)
        while not ((now := await _present(cluster, one)) and now.has(package.release)):
            advice = _SEE_LOGS
            if has_autolock and not (now and now.manager and now.manager.is_reachable):
                advice = "its manager has to be unlocked after the restart: run 'skep unlock' there"
                progress.say(f"{name}: {advice}")
            if time.monotonic() > ends:
                raise Failure(
                    f"{name} does not report {package.release} after {timeout_s:g} s; {advice}, "
                    "then repeat this",
                    Exit.TIMED_OUT,
                )
            await asyncio.sleep(session.LOOK_PERIOD_S)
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
        except client.Refused as error:
            if wire_text.is_node_not_connected(error.message) and time.monotonic() < deadline:
                current = await _present(cluster, target)
                if current is None or not current.problem:
                    await asyncio.sleep(session.LOOK_PERIOD_S)
                    continue
            raise Failure(f"{target.node.name} is not upgraded: {error}", Exit.REFUSED) from None
        except (client.OutcomeUnknown, client.Unavailable):
            pass  # Its agent, or the leader between, restarts.
        return


async def _present(cluster: Cluster, one: Target) -> Target | None:
    """The node and its manager as they are now; None while no manager answers."""
    try:
        return next((each for each in await _targets(cluster) if each.node.id == one.node.id), None)
    except (client.OutcomeUnknown, client.Unavailable):
        return None
