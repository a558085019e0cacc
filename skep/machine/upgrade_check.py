"""Finds what keeps a cluster from being upgraded from 0.4.0, whose managers cannot know that.

The user's CLI may be as old as the cluster, so the Debian package also runs this file before it
replaces a manager. It must therefore import only what 0.4.0 has as well.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator, Sequence

from skep import client
from skep.domain.base import lookup
from skep.domain.groups import owners_of
from skep.domain.rows.nodes import RELEASE_ATTRIBUTE
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState

BLOCKED = 5
"""The script's exit code if there are obstacles. Any other failure must not stop an upgrade."""


async def find_obstacles(cluster: client.Cluster) -> list[str]:
    """Describe each use of a withdrawn feature, with its remedy.

    There are none once a manager has been upgraded, because the remedies may then be rejected.
    """
    managers = (node for node in await cluster.nodes.list() if node.control_address)
    releases = (lookup(node.description.attributes, RELEASE_ATTRIBUTE) for node in managers)
    has_started = any(release and not release.startswith("0.4.") for release in releases)
    if has_started or (await cluster.info()).cluster.feature_level > 1:
        return []
    services = [view.service for view in await cluster.services.list()]
    stacks = (row for row in await cluster.stacks.list() if not (row.is_down or row.is_removing))
    return [text for stack in stacks for text in list_obstacles(stack, services)]


def list_obstacles(stack: Stack, services: Sequence[Service]) -> Iterator[str]:
    """Yield the obstacles in one stack, given all services of the cluster."""
    own = {row.name: row for row in services if row.stack_id == stack.id and not row.is_removing}
    specs = (*stack.spec.services, *(row.spec for row in own.values()))
    for name in sorted({spec.name for spec in specs if len(owners_of(spec)) > 1}):
        yield (
            f"service {name!r} joins the namespaces of several services; name the same service in "
            "'network_mode', 'pid' and 'ipc', and deploy the stack again"
        )
    if (update := stack.update) is None:
        return
    # A predecessor with storage is removed before its successor starts.
    has_left = any(name not in own for name in update.removed)
    if update.state in (UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED):
        # Other deploys may be suspended behind it.
        yield f"the rollback of stack {stack.name!r} is unfinished; wait for it, or deploy a fix"
    elif update.state.is_on_trial and (has_left or any(row.handover for row in own.values())):
        yield (
            f"stack {stack.name!r} has an unfinished rename or handover; let its deploy finish, or "
            f"roll it back: skep rollback -p {stack.name}"
        )


async def _check_own_cluster() -> int:
    async with client.connect() as cluster:
        obstacles = await find_obstacles(cluster)
    sys.stdout.writelines(f"skep: cannot upgrade yet: {text}\n" for text in obstacles)
    return BLOCKED if obstacles else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(_check_own_cluster()))
