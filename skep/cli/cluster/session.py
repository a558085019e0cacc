"""Running a command against the cluster that its options mean."""

from __future__ import annotations

import asyncio
import functools
import os
from collections.abc import Callable, Collection, Coroutine
from typing import Any, NamedTuple, TypeVar

from skep import client
from skep.cli.cluster import fastpath
from skep.cli.context import contextfile, expiry
from skep.cli.errors import Exit, Failure
from skep.cli.options import ClusterOptions, StaleOptions
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.discovery.contexts import Target
from skep.domain.base import NodeId
from skep.domain.messages.managers import ManagerView

# A person waits for this; an election takes about a second.
CALL_DEADLINE_S = 10.0
LOOK_PERIOD_S = 0.2

Script = Callable[[Cluster], Coroutine[Any, Any, None]]
OptionsT = TypeVar("OptionsT", bound=ClusterOptions)


class Access(NamedTuple):
    """How to reach a cluster: its managers' control addresses, and the folder of the identity to
    use there; "" if none is known."""

    managers: tuple[str, ...]
    identity: str


def access(options: ClusterOptions) -> Access:
    """How to reach the cluster that the options mean. Raises Failure."""
    return _resolve_access(contextfile.target(options))


def _resolve_access(target: Target) -> Access:
    if target.managers is not None and target.identity:
        return Access(target.managers, target.identity)
    from skep.discovery.local import processes

    if target.managers is not None:
        named = os.environ.get("SKEP_IDENTITY", "")
        return Access(target.managers, named or processes.identity_for(target.managers))
    of, plan = processes.find(target.cluster)
    processes.check_managers(of, plan)
    return Access(plan.control_addresses(), str(of.identity))


def run(options: ClusterOptions, script: Script) -> None:
    """Run a script against the cluster."""
    target = contextfile.target(options)
    where, identity = _resolve_access(target)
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
