"""Probes nodes for the files that they have in place of lost volumes."""

from __future__ import annotations

import contextlib

from skep.domain.base import NodeId
from skep.domain.identity import current_caller
from skep.domain.messages.paths import PATHS_LIMIT, HostPathState, PathRequest, PathResponse
from skep.domain.messages.restores import RecoverVolumeRequest
from skep.errors import Retryable
from skep.manager.api.control.paths import PROBE_DEADLINE_S
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.database.store.core.authors import caller_principal
from skep.manager.database.store.store import Store
from skep.runtime.actor import run_concurrently
from skep.runtime.env import Env


async def probe_lost_files(
    env: Env, store: Store, leader: LeaderClient, request: RecoverVolumeRequest
) -> dict[tuple[NodeId, str], HostPathState]:
    """Return what the nodes that a recovery request concerns have on their disks.

    Raises:
        CallError: The cluster has no quorum.
    """
    # Restores are loaded on first use.
    from skep.manager.operations.restores.core.recovery import list_probes

    await catch_up(store)
    principal = caller_principal(current_caller.get())
    findings: dict[tuple[NodeId, str], HostPathState] = {}

    async def query(node_id: NodeId, names: list[str]) -> None:
        message = PathRequest(
            request_id=env.ids.new_id(),
            principal=principal,
            paths=tuple(name for name in names if name.startswith("/")),
            volumes=tuple(name for name in names if not name.startswith("/")),
        )
        with contextlib.suppress(Retryable, TimeoutError):
            if (sessions := leader.dispatcher) is not None:
                probe = sessions.query_paths(node_id, message)
                response = await env.clock.within(PROBE_DEADLINE_S, probe)
                findings.update(_read_findings(node_id, names, response))

    probes = list_probes(store.tables, request).items()
    queries = (query(node_id, names[:PATHS_LIMIT]) for node_id, names in probes)
    await run_concurrently(env, "lost-files", queries)
    return findings


def _read_findings(
    node_id: NodeId, names: list[str], response: PathResponse
) -> dict[tuple[NodeId, str], HostPathState]:
    """Return what a node has found. The request lists the host paths in the order of `names`."""
    paths = (name for name in names if name.startswith("/"))
    states = {path: status.state for path, status in zip(paths, response.statuses, strict=False)}
    for name in (name for name in names if not name.startswith("/")):
        copies = [copy for copy in response.volumes if copy.name == name]
        if not all(copy.is_empty for copy in copies):
            states[name] = HostPathState.CONTENT
        elif not response.unavailable_engines:
            states[name] = HostPathState.EMPTY if copies else HostPathState.MISSING
    return {(node_id, name): state for name, state in states.items()}
