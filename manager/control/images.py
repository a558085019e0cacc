"""Resolves names of images to digests, by the Docker engines of nodes: managers have none, and may
not even reach a registry."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping

from skep.domain.base import NodeId, Struct
from skep.domain.messages.session import ImageRequest
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Request
from skep.domain.spec.imagename import registry_of
from skep.domain.spec.service import DOCKER
from skep.errors import Retryable
from skep.manager.dispatcher.core.dependencies import Dependencies
from skep.manager.images.core.digests import Pin, image_lookups, image_of, specs_of
from skep.manager.leader.client import LeaderClient, catch_up
from skep.manager.store.store import Store
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# The client waits for it, and calls another manager after 4 s without an answer. A node gives its
# registry half a second less.
ANSWER_DEADLINE_S = 2.5
# A node whose session has just ended, or a new leader's first one, takes about a second.
LOOK_PERIOD_S = 0.1
# A node takes four times as many; a stack rarely has as many images.
QUESTIONS_LIMIT = 64
# Nodes may differ in what they reach, but usually don't.
NODES_LIMIT = 3


class Images:
    """Resolves the images that a request names."""

    def __init__(self, env: Env, store: Store, leader: LeaderClient) -> None:
        self._env = env
        self._store = store
        self._leader = leader
        self._slots = asyncio.Semaphore(QUESTIONS_LIMIT)
        self._turn = 0

    async def pins(
        self, request: Struct, authorize: Callable[[], None]
    ) -> Mapping[str, Pin] | None:
        """The digests and problems to write for a request's images, by the services' names. Each
        image is resolved once, all at the same time, within `ANSWER_DEADLINE_S`. None for a request
        whose id was used before, which must not run again. `authorize` is called on up-to-date
        state before any image is looked up. Raises CallError without a quorum, and whatever
        `authorize` raises."""
        if not any(map(image_of, specs_of(request))):
            return {spec.name: Pin() for spec in specs_of(request)}
        # A leader that is new may not have seen yet what the services were.
        await catch_up(self._store)
        if self._store.tables.get(Request, getattr(request, "request_id", "")) is not None:
            return None
        authorize()
        found = image_lookups(self._store.tables, request)
        images = dict.fromkeys((each.image, each.stack) for each in found if each.is_asked)
        works = {
            (image, stack): self._env.spawn(f"image/{image}", self._ask_in_time(image, stack))
            for image, stack in images
        }
        try:
            if works:
                await asyncio.wait(works.values())
        finally:
            for work in works.values():
                work.cancel()
        answers = {each: work.result() for each, work in works.items()}
        return {lookup.spec.name: lookup.pin(answers) for lookup in found}

    async def _ask_in_time(self, image: str, stack: str) -> Pin:
        failed: dict[NodeId, Pin] = {}
        try:
            work = self._ask(image, stack, failed)
            pin = await self._env.clock.within(ANSWER_DEADLINE_S, work)
        except TimeoutError:
            problem = f'image "{image}": no node answered within {ANSWER_DEADLINE_S:g} s'
            pin = next(iter(failed.values()), Pin(problem=problem))
        log.info("image=%s digest=%s why=%s", image, pin.digest or "unknown", pin.problem)
        return pin

    async def _ask(self, image: str, stack: str, failed: dict[NodeId, Pin]) -> Pin:
        """The answer of a node that can ask the registry, or else of the first that `failed`."""
        async with self._slots:
            while all_nodes := self._nodes():
                nodes = [node for node in all_nodes if node.id not in failed]
                if not nodes or len(failed) == NODES_LIMIT:
                    return next(iter(failed.values()))
                self._turn += 1
                # One that hangs must not be the one that is asked each time.
                node = nodes[self._turn % len(nodes)]
                sessions = self._leader.dispatcher
                question = ImageRequest(
                    request_id=self._env.ids.new_id(),
                    image=image,
                    login=Dependencies(self._store.tables).login(registry_of(image), stack),
                )
                try:
                    if sessions is not None:
                        answer = await sessions.ask_image(node.id, question)
                        if not answer.is_local:
                            return Pin(answer.digest, answer.error)
                        failed[node.id] = Pin(problem=answer.error)
                        continue
                except Retryable as error:
                    log.info("image=%s node=%s no answer why=%s", image, node.name, error)
                await self._env.clock.sleep(LOOK_PERIOD_S)
        return Pin(problem=f'image "{image}": no node with a Docker engine is there to ask for it')

    def _nodes(self) -> list[Node]:
        """The nodes that can ask a registry; after a leader change they have yet to register. Where
        managers' machines can, only they are asked: the question contains a login, which other
        nodes get only for tasks of theirs, and the answer decides what all nodes run."""
        able = [
            node
            for node in self._store.tables.all(Node)
            if node.state is NodeState.READY and DOCKER in node.description.engines
        ]
        return [node for node in able if node.control_address] or able
