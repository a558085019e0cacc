"""Running a command against the cluster that its options mean."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Collection, Coroutine
from typing import Any, TypeVar

from skep import client
from skep.cli.cluster import fastpath
from skep.cli.context import contextfile, expiry
from skep.cli.errors import Exit, Failure
from skep.cli.options import ClusterOptions, StaleOptions
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.discovery.resolve import Access, resolve_access
from skep.domain.base import NodeId
from skep.domain.messages.managers import ManagerView

# A person waits for this; an election takes about a second.
CALL_DEADLINE_S = 10.0
LOOK_PERIOD_S = 0.2

Script = Callable[[Cluster], Coroutine[Any, Any, None]]
OptionsT = TypeVar("OptionsT", bound=ClusterOptions)


def access(options: ClusterOptions) -> Access:
    """How to reach the cluster that the options mean. Raises OperationError."""
    target = contextfile.target(options)
    return resolve_access(target)


def run(options: ClusterOptions, script: Script) -> None:
    """Run a script against the cluster."""
    target = contextfile.target(options)
    where, identity = resolve_access(target)
    stale = isinstance(options, StaleOptions) and options.stale
    user = expiry.read(identity)
    if user is not None:
        expiry.check(user, identity)

    async def go() -> None:
        async with client.connect(where, identity=identity, deadline_s=CALL_DEADLINE_S) as cluster:
            await script(cluster)

    try:
        asyncio.run(go())
    except Failure as failure:
        at = contextfile.suffix(options)
        failure.steps = tuple((command + at, what) for command, what in failure.steps)
        raise
    except client.Unavailable as error:
        if not error.answered or stale or not isinstance(options, StaleOptions):
            if not target.context:
                raise
            hint = "'skep context show' prints its addresses"
            message = f"context '{target.context}': {error}; {hint}"
            raise Failure(message, Exit.UNREACHABLE) from None
        hint = "--stale shows what it has"
        raise Failure(f"{error}; {hint}", Exit.UNREACHABLE) from None
    fastpath.remember(options, Access(where, identity))
    if user is not None:
        expiry.warn(user)
    if stale:
        note("skep: note: this is what one manager has; it may be outdated")


def on_cluster(
    script: Callable[[Cluster, OptionsT], Coroutine[Any, Any, None]],
) -> Callable[[OptionsT], None]:
    """A command that consists of calls to the cluster."""

    @functools.wraps(script)
    def command(options: OptionsT) -> None:
        run(options, lambda cluster: script(cluster, options))

    return command


async def managers_without(
    cluster: Cluster, removed: Collection[NodeId]
) -> tuple[ManagerView, ...]:
    """The managers after some were removed. One of those may answer, which still counts itself."""
    return tuple(each for each in await cluster.managers.list() if each.node_id not in removed)
