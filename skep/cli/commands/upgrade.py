"""`skep upgrade`: starts or joins an upgrade, and uploads each node's package when it is due."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from skep import client
from skep.cli.cluster import operation_wait, servers, session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.cluster import UpgradeOptions
from skep.client import Cluster
from skep.domain.rows.operations import Operation
from skep.machine.packages import read_package
from skep.machine.upgrade_check import find_obstacles

_INTERRUPTIONS = (client.Unavailable, client.OutcomeUnknown)


def upgrade(options: UpgradeOptions) -> None:
    """Upgrade the nodes one at a time, and print each node that runs the release."""
    if options.all == bool(options.nodes):
        raise Failure("specify the nodes to upgrade with either --node or --all", Exit.USAGE)
    files = [read_package(Path(name)) for name in (*options.files, *options.package)]
    releases = sorted({file.release for file in files})
    if len(releases) > 1:
        raise Failure(
            f"all packages must be from the same release, but found: {', '.join(releases)}",
            Exit.USAGE,
        )

    async def script(cluster: Cluster) -> None:
        if obstacles := await find_obstacles(cluster):
            raise Failure("\n  ".join(("nothing was upgraded:", *obstacles)), Exit.REFUSED)
        selected = files or await servers.build_packages(cluster, options)
        packages = {file.arch: file.data for file in selected}
        started = await cluster.nodes.upgrade(
            selected[0].release, packages, nodes=options.nodes or None, timeout_s=options.timeout_s
        )
        await follow_upgrade(cluster, started, packages)

    session.run(options, script)


async def follow_upgrade(
    cluster: Cluster, operation: Operation, packages: Mapping[str, bytes]
) -> None:
    """Wait for an upgrade, and supply its packages. Raises OperationFailed."""
    supply = partial(_supply_package, cluster, packages)
    await operation_wait.follow(cluster, operation, on_change=supply, list_results=_list_nodes)


async def _supply_package(
    cluster: Cluster, packages: Mapping[str, bytes], operation: Operation
) -> None:
    """Upload the package that an upgrade is waiting for, until the operation has moved on."""
    state = operation.upgrade
    while state and state.needs_upload and operation.is_admitted:
        # The operation records the outcome, including a node's rejection.
        with contextlib.suppress(*_INTERRUPTIONS, client.FailedPrecondition):
            await cluster.nodes.upload_package(state, packages)
        with contextlib.suppress(*_INTERRUPTIONS):
            if await cluster.operations.get(operation.id) != operation:
                return
        await asyncio.sleep(session.POLL_INTERVAL_S)


def _list_nodes(operation: Operation) -> list[str]:
    state = operation.upgrade
    assert state is not None, operation.id
    skipped = (f"{name}: already running {state.release}" for name in state.skipped)
    return [*skipped, *(f"{name}: {state.release}" for name in state.done)]
