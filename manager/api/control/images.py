"""Resolves image names to digests through the Docker engines on nodes.

Managers have no engine, and may not be able to reach a registry.
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import Callable, Mapping

from skep.domain.base import NodeId, Pairs, Struct
from skep.domain.fairness import current_account
from skep.domain.identity import current_caller
from skep.domain.messages.session import ImageRequest
from skep.domain.principal import Principal
from skep.domain.rows.objects import IdempotencyRecord
from skep.domain.spec.imagename import registry_of
from skep.errors import Retryable
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.database.store.core.authors import caller_principal
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from skep.manager.workloads.images.core.digests import (
    Resolution,
    Resolutions,
    image_of,
    list_lookups,
    list_queries,
    pinned_image_of,
    specs_of,
)
from skep.manager.workloads.images.core.lookups import NODES_LIMIT, list_lookup_nodes
from skep.manager.workloads.images.core.previous import PreviousImages
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# The client is waiting, and tries another manager after 4 s without a response. The node's own
# registry timeout is half a second shorter than this.
RESOLVE_DEADLINE_S = 2.5
# A node takes about a second to reconnect after its session closes or the leader changes.
RETRY_INTERVAL_S = 0.1
# A node accepts four times as many, and a stack rarely has this many images.
MAX_CONCURRENT_LOOKUPS = 64
# A deployer's slow registry must not leave other users' tags unresolved.
LOOKUPS_PER_USER = 24


class ImageResolver:
    """Resolves the images in a request to digests."""

    def __init__(self, env: Env, store: Store, leader: LeaderClient) -> None:
        self._env = env
        self._store = store
        self._leader = leader
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_LOOKUPS)
        self._shares = weakref.WeakValueDictionary[str, asyncio.Semaphore]()
        self._next_node = 0

    async def resolve(self, request: Struct, authorize: Callable[[], None]) -> Resolutions | None:
        """Resolve a request's distinct images concurrently, with a `RESOLVE_DEADLINE_S` timeout.

        Args:
            request: The request that contains the service specs.
            authorize: Called on up-to-date state before any image is looked up. Its errors
                propagate.

        Returns:
            The digest or problem for each image. None if the request ID was used before,
                in which case the request must not run again.

        Raises:
            CallError: The cluster has no quorum.
        """
        tables = self._store.tables
        if not any(image_of(spec) or pinned_image_of(tables, spec) for spec in specs_of(request)):
            return {}
        # A new leader may not have applied the latest service changes yet.
        await catch_up(self._store)
        if (
            self._store.tables.get(IdempotencyRecord, getattr(request, "request_id", ""))
            is not None
        ):
            return None
        authorize()
        tables = self._store.tables
        history = PreviousImages(tables, request)
        queries = list_queries(list_lookups(tables, request, history, self._store.wall_ns))
        principal = caller_principal(current_caller.get())
        tasks = {
            (image, stack): self._env.spawn(
                f"image/{image}", self._resolve_with_deadline(image, stack, principal, known)
            )
            for (image, stack), known in queries.items()
        }
        try:
            if tasks:
                await asyncio.wait(tasks.values())
        finally:
            for task in tasks.values():
                task.cancel()
        return {query: task.result() for query, task in tasks.items()}

    async def _resolve_with_deadline(
        self, image: str, stack: str, principal: Principal, known: Mapping[str, Pairs]
    ) -> Resolution:
        failed: dict[NodeId, Resolution] = {}
        try:
            work = self._query_nodes(image, stack, principal, known, failed)
            result = await self._env.clock.within(RESOLVE_DEADLINE_S, work)
        except TimeoutError:
            problem = f'image "{image}": no node responded within {RESOLVE_DEADLINE_S:g} s'
            result = next(iter(failed.values()), Resolution(problem=problem))
        log.info("image=%s digest=%s why=%s", image, result.digest or "unknown", result.problem)
        return result

    async def _query_nodes(
        self,
        image: str,
        stack: str,
        principal: Principal,
        known: Mapping[str, Pairs],
        failed: dict[NodeId, Resolution],
    ) -> Resolution:
        """Query nodes until one reaches the registry. If none does, return the first failure."""
        account = current_account()
        limit = LOOKUPS_PER_USER if account else MAX_CONCURRENT_LOOKUPS
        async with self._shares.setdefault(account, asyncio.Semaphore(limit)), self._slots:
            while all_nodes := list_lookup_nodes(self._store.tables):
                nodes = [node for node in all_nodes if node.id not in failed]
                if not nodes or len(failed) == NODES_LIMIT:
                    return next(iter(failed.values()))
                self._next_node += 1
                # Rotate through the nodes, so that a hung node is not picked every time.
                node = nodes[self._next_node % len(nodes)]
                sessions = self._leader.dispatcher
                request = ImageRequest(
                    request_id=self._env.ids.new_id(),
                    principal=principal,
                    image=image,
                    credentials=Dependencies(self._store.tables).login(registry_of(image), stack),
                    known_digests=tuple(known),
                )
                try:
                    if sessions is not None:
                        response = await sessions.query_image(node.id, request)
                        if not response.is_local:
                            platforms = known.get(response.digest) or response.platforms
                            return Resolution(
                                response.digest, response.error, platforms, response.deleted_digests
                            )
                        failed[node.id] = Resolution(problem=response.error)
                        continue
                except Retryable as error:
                    log.info("image=%s node=%s did not respond why=%s", image, node.name, error)
                await self._env.clock.sleep(RETRY_INTERVAL_S)
        return Resolution(
            problem=f'image "{image}": no node with a Docker engine is available to resolve it'
        )
