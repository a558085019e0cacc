"""Runs a command against the cluster selected by its options."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Collection, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar

from skep import client, ssh
from skep.cli.cluster import fastpath, short_names
from skep.cli.context import contextfile, expiry
from skep.cli.errors import Exit, Failure
from skep.cli.options import ClusterOptions, ServiceRefOptions, StaleOptions
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.client.cluster import get_caller, on_first_write
from skep.discovery import context_store
from skep.discovery.contexts import Target
from skep.discovery.resolve import Access, resolve_access
from skep.domain.base import NodeId

if TYPE_CHECKING:
    from skep.domain.messages.managers import ManagerView

# Short, because a user is waiting. An election takes about a second.
CALL_DEADLINE_S = 10.0
POLL_INTERVAL_S = 0.2

Script = Callable[[Cluster], Coroutine[Any, Any, None]]
OptionsT = TypeVar("OptionsT", bound=ClusterOptions)


def access(options: ClusterOptions) -> Access:
    """Return the connection details of the selected cluster. Raises OperationError."""
    target = contextfile.target(options)
    return resolve_access(target)


def run(options: ClusterOptions, script: Script) -> None:
    """Connect to the selected cluster and run `script` against it."""
    target = contextfile.target(options)
    addresses, identity = resolve_access(target)
    stale = isinstance(options, StaleOptions) and options.stale
    user = expiry.read(identity)
    if user is not None:
        expiry.check(user, identity)
    has_written = False

    async def run_script() -> None:
        nonlocal has_written
        async with client.connect(
            addresses, identity=identity, deadline_s=CALL_DEADLINE_S
        ) as cluster:
            if target.managers is not None:
                on_first_write(
                    cluster, lambda: _print_name(cluster, target.context or addresses[0])
                )
            try:
                if isinstance(options, ServiceRefOptions):
                    await short_names.resolve_options(cluster, options)
                await script(cluster)
            finally:
                has_written = get_caller(cluster).has_written
                record_failover(target, cluster)
            for message in get_caller(cluster).login_errors.values():
                note(f"skep: warning: {message}")

    try:
        asyncio.run(run_script())
    except KeyboardInterrupt as interrupt:
        if has_written:
            interrupt.add_note("the cluster will continue to process the request")
        raise
    except Failure as failure:
        flags = contextfile.cluster_flags(options)
        failure.steps = tuple(
            (command + flags, description) for command, description in failure.steps
        )
        raise
    except client.Unavailable as error:
        raise _add_hint(error, options, target) from None
    fastpath.cache_connection(options, Access(_reload_addresses(target, addresses), identity))
    if user is not None:
        expiry.warn(user)
    if stale:
        note("skep: note: this data comes from a single manager and may be outdated")


def _add_hint(error: client.Unavailable, options: ClusterOptions, target: Target) -> Exception:
    if error.reachable and isinstance(options, StaleOptions) and not options.stale:
        return Failure(f"{error}; use --stale to read possibly outdated data", Exit.UNREACHABLE)
    if not target.context:
        return error
    hint = "run 'skep context show' to see its addresses"
    return Failure(f"context '{target.context}': {error}; {hint}", Exit.UNREACHABLE)


def record_failover(target: Target, cluster: Cluster) -> None:
    """If the client has failed over to another SSH server, make the context start with it."""
    caller = get_caller(cluster)
    if caller.uses_ssh and caller.current != caller.addresses[0]:
        contextfile.prefer_manager(target, caller.current)


def _reload_addresses(target: Target, addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses of a context that uses SSH, which a command may have changed."""
    if not (target.context and any(map(ssh.is_address, addresses))):
        return addresses
    context = context_store.load().contexts.get(target.context)
    return addresses if context is None else context.managers


async def _print_name(cluster: Cluster, selector: str) -> None:
    """Name the remote cluster that a command changes, and the context or address that led to it."""
    name = (await cluster.info(allow_stale=True)).cluster.name
    note(f"cluster: {name}" if name == selector else f"cluster: {name} (via {selector})")


def on_cluster(
    script: Callable[[Cluster, OptionsT], Coroutine[Any, Any, None]],
) -> Callable[[OptionsT], None]:
    """Wrap a coroutine as a command handler that runs against the selected cluster."""

    @functools.wraps(script)
    def command(options: OptionsT) -> None:
        run(options, lambda cluster: script(cluster, options))

    return command


async def managers_without(
    cluster: Cluster, removed: Collection[NodeId]
) -> tuple[ManagerView, ...]:
    """List the managers, excluding `removed`.

    A removed manager may serve the request, and it still lists itself as a member.
    """
    return tuple(
        manager for manager in await cluster.managers.list() if manager.node_id not in removed
    )
