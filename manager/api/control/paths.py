"""Probes the nodes for the host paths and volumes of a request before it is applied or planned."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Mapping
from typing import TypeVar

from skep.domain.base import NodeId, Struct, replace
from skep.domain.hostpaths import find_path_uses
from skep.domain.identity import Caller, current_caller
from skep.domain.messages.control import DeployStackRequest, RollbackServiceRequest
from skep.domain.messages.files import CreateVolumeRequest
from skep.domain.messages.paths import (
    PATHS_LIMIT,
    FileComparison,
    FileQuery,
    HostPathState,
    MountState,
    PathRequest,
    PathResponse,
)
from skep.domain.messages.restores import RecoverVolumeRequest
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Cluster
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import StackSpec
from skep.errors import CallError, Rejected, Retryable
from skep.explain.recovery import describe_unknown
from skep.manager.api.control.core.comparisons import list_queries
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import caller_principal, is_limited
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.identity.meter import UserMeter
from skep.manager.workloads.images.core.digests import specs_of
from skep.manager.workloads.mounts.core import file_reports, stored_content
from skep.manager.workloads.mounts.core.existing_copies import volumes_to_probe
from skep.manager.workloads.mounts.core.path_survey import (
    PathSurvey,
    can_probe,
    paths_to_probe,
)
from skep.manager.workloads.mounts.core.stored_content import Digests, PartIds
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.stacks.core.releases.deploy_scope import plan_undo
from skep.runtime.actor import run_concurrently
from skep.runtime.env import Env

log = logging.getLogger(__name__)

T = TypeVar("T")

# As for image resolution, which runs concurrently: the client tries another manager after 4 s.
PROBE_DEADLINE_S = 2.5
# A node takes about a second to reconnect after its session closes or the leader changes.
RETRY_INTERVAL_S = 0.1
# Bounds the cache of verified bundles to a few MiB. A bundle that has been evicted is read again.
VERIFIED_LIMIT = 4096


class PathProber:
    """Queries nodes for a request's host paths, volumes and files, and verifies its bundles."""

    def __init__(self, env: Env, store: Store, leader: LeaderClient, meter: UserMeter) -> None:
        self._env = env
        self._store = store
        self._leader = leader
        self._meter = meter
        self._verified: dict[PartIds, Digests | None] = {}

    async def survey_during(
        self, work: Awaitable[T], request: Struct, caller: Caller | None
    ) -> tuple[T, PathSurvey]:
        """Await `work`, and return its result with what the nodes report in the meantime.

        Paths are probed only for deploys by admins. Anyone else could otherwise learn which files
        exist. Volumes are probed for everyone, and `adoption` decides what the caller learns.

        Raises:
            CallError: The cluster has no quorum, or an unknown node may have a volume.
        """
        if isinstance(request, DeployStackRequest) and request.rollback and request.undo_from:
            # An invalid request fails later, once it has been authorized.
            with contextlib.suppress(CallError, Rejected), self._meter.time(caller):
                stack = find(self._store.tables, Stack, request.spec.name)
                scope = plan_undo(self._store.tables, stack)
                request = replace(request, spec=scope.spec)
        if not _has_storage(self._store.tables, request):
            is_deploy = isinstance(request, DeployStackRequest)
            return await work, PathSurvey(is_allowed=is_deploy and not is_limited(caller))
        survey = self._env.spawn("paths", self._survey(request, caller))
        try:
            return await work, await survey
        finally:
            if not survey.cancel() and not survey.cancelled():
                survey.exception()  # The error of `work` takes precedence.

    async def _survey(self, request: Struct, caller: Caller | None) -> PathSurvey:
        await catch_up(self._store)
        view, paths, is_allowed = self._store.tables, tuple[str, ...](), False
        if isinstance(request, DeployStackRequest) and not is_limited(caller):
            paths, is_allowed = paths_to_probe(view, request.spec), True
        with self._meter.time(caller):
            names = self._meter.run_limited_for(caller, lambda: volumes_to_probe(view, request))
        for cluster in view.all(Cluster):
            if names and cluster.unknown_nodes:
                raise failed_precondition(
                    f"cannot tell whether volume {min(names)} already exists, because "
                    f"{describe_unknown(cluster.unknown_nodes)}"
                )
        nodes = [
            node
            for node in view.all(Node)
            if (paths and can_probe(node)) or (names and node.runs_tasks)
        ]
        message = PathRequest(
            request_id=self._env.ids.new_id(),
            principal=caller_principal(caller),
            paths=paths,
            volumes=names,
        )
        comparing = self._env.spawn("paths/files", self._compare(request, caller))
        try:
            responses = await self._query({node.id: message for node in nodes})
            comparisons = await comparing
        finally:
            comparing.cancel()
        volumes, statuses = {}, {}
        for node in (node for node in nodes if node.id in responses):
            response = responses[node.id]
            # By the time of the transaction, the node may have deleted what it has just reported.
            wanted = set(names).difference(removed.name for removed in node.removed_volumes)
            copies = [copy for copy in response.volumes if copy.name in wanted]
            for engine in node.description.engines:
                if engine not in response.unavailable_engines:
                    volumes[node.id, engine] = [copy for copy in copies if copy.engine == engine]
            if can_probe(node):
                statuses[node.id] = dict(zip(paths, response.statuses, strict=False))
        bundles = (
            await self._verify(request.spec, caller)
            if isinstance(request, DeployStackRequest)
            else {}
        )
        return PathSurvey(statuses, is_allowed, names, volumes, bundles, comparisons)

    async def _compare(
        self, request: Struct, caller: Caller | None
    ) -> dict[tuple[NodeId, str, str], FileComparison]:
        """Have the nodes compare the project files that a deploy or a rollback would change."""
        view = self._store.tables
        scratch = Transaction(view, self._store.wall_ns)
        scratch.caller = caller
        with self._meter.time(caller):
            items = self._meter.run_limited_for(caller, lambda: list_queries(scratch, request))
        # The names of files are data too.
        items = [item for item in items if not (item.volume.restriction and is_limited(caller))]
        tasks = {
            (node_id, item.volume.name, item.path): self._env.spawn(
                f"paths/{node_id}/files", self._compare_path(node_id, item, caller)
            )
            for item in items[:PATHS_LIMIT]
            for node_id in file_reports.list_holders(view, item.volume)
        }
        try:
            return {key: await task for key, task in tasks.items()}
        finally:
            for task in tasks.values():
                task.cancel()

    async def _compare_path(
        self, node_id: NodeId, item: file_reports.PathQuery, caller: Caller | None
    ) -> FileComparison:
        async def send(query: FileQuery) -> FileComparison:
            request_id, principal = self._env.ids.new_id(), caller_principal(caller)
            message = PathRequest(request_id=request_id, principal=principal, comparisons=(query,))
            response = (await self._query({node_id: message})).get(node_id)
            return next(iter(response.comparisons if response else ()), FileComparison())

        try:
            with self._meter.time(caller):
                query = file_reports.with_manifest(self._store.tables, item)
            if (comparison := await send(query)).state is not MountState.UNRECORDED:
                return comparison
            with self._meter.time(caller):
                query = file_reports.with_record(self._store.tables, item, query)
        except Rejected:
            return FileComparison()
        return await send(query)

    async def _verify(
        self, spec: StackSpec, caller: Caller | None
    ) -> dict[PartIds, Digests | None]:
        """Verify the bundles that a deploy may use, and let other work run between them."""
        with self._meter.time(caller):
            candidates = list(stored_content.list_candidates(self._store.tables, spec))
        results = {}
        for parts in candidates:
            if (key := stored_content.identify(parts)) not in self._verified:
                await self._env.clock.sleep(0)
                if len(self._verified) >= VERIFIED_LIMIT:
                    del self._verified[next(iter(self._verified))]
                with self._meter.time(caller):
                    self._verified[key] = stored_content.verify(parts)
            results[key] = self._verified[key]
        return results

    async def _query(self, messages: Mapping[NodeId, PathRequest]) -> dict[NodeId, PathResponse]:
        """Return the responses of the nodes that respond in time."""
        responses: dict[NodeId, PathResponse] = {}

        async def query(node_id: NodeId) -> None:
            while True:
                with contextlib.suppress(Retryable):
                    if (sessions := self._leader.dispatcher) is not None:
                        responses[node_id] = await sessions.query_paths(node_id, messages[node_id])
                        return
                await self._env.clock.sleep(RETRY_INTERVAL_S)

        queries = [
            self._env.spawn(f"paths/{node_id}", query(node_id))
            for node_id in messages
            if (node := self._store.tables.get(Node, node_id)) and node.state is not NodeState.DOWN
        ]
        try:
            if queries:
                await self._env.clock.within(PROBE_DEADLINE_S, asyncio.wait(queries))
        except TimeoutError:
            log.info("nodes=%d responses=%d why=probe timed out", len(queries), len(responses))
        finally:
            for task in queries:
                task.cancel()
        return responses


def _has_storage(view: View, request: Struct) -> bool:
    """Return whether a request may need a probe."""
    specs = [*specs_of(request)]
    if isinstance(request, DeployStackRequest) and (stack := view.named(Stack, request.spec.name)):
        specs += stack.spec.services
    has_mounts = any(spec.task.run.mounts or find_path_uses(spec) for spec in specs)
    return has_mounts or isinstance(
        request, CreateVolumeRequest | RecoverVolumeRequest | RollbackServiceRequest
    )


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
