"""Tests for which images a node may delete, using the managers' logic and a real registry."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from skep.domain.base import replace
from skep.domain.messages.images import GetImageNeedsRequest
from skep.domain.messages.session import (
    AssignedImage,
    NodeDirective,
    RegistryCredentials,
    RetainedImage,
)
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Revision
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, TaskSpec
from skep.errors import CallError, Code, Retryable
from skep.manager.workloads.images.core.needs import image_needs
from skep.worker.images.adapters import node as node_module
from skep.worker.images.adapters.node import NodeImages
from tests.support.images import make_data_image
from tests.support.registry import Registry, serving
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.workloads.images.rows import DIGEST, image, image_node
from tests.unit.worker.images.stores import node_images

IMAGE, NEWER = make_data_image({"v": b"1"}), make_data_image({"v": b"2"})


@dataclass
class Managers:
    store: MemoryStore
    are_up: bool = True

    async def call(self, method: str, request: Any, response: Any) -> Any:
        if not self.are_up:
            raise CallError(Code.UNAVAILABLE, "no leader")
        if isinstance(request, GetImageNeedsRequest):
            return image_needs(self.store.tables, request.references)
        return response()

    async def close(self) -> None: ...

    def retain(self, name: str, digest: str = "", policy: PullPolicy = PullPolicy.MISSING) -> None:
        """Create a service that uses this image only in an earlier revision."""
        run = RunSpec(image="other:1")
        spec = ServiceSpec(name="web", task=TaskSpec(run=run, engine=DOCKER))
        self.store.create(spec)
        (revision,) = self.store.tables.all(Revision)
        container = replace(run.container, pull_policy=policy)
        run = replace(run, image=name, image_digest=digest, container=container)
        spec = replace(spec, task=replace(spec.task, run=run))
        self.store.transact(lambda tx: tx.update(replace(revision, spec=spec)))


async def may_delete(images: NodeImages, *references: str, include_needed: bool = True) -> bool:
    return bool(await images.expendable({"id": references}, include_needed=include_needed))


def test_a_needed_image_is_deleted_only_while_its_registry_serves_it(tmp_path: Path) -> None:
    async def body() -> None:
        managers = Managers(MemoryStore())
        async with node_images(managers, tmp_path) as images:
            async with serving(Registry()) as registry:
                managers.retain(registry.put("web", "1", IMAGE), IMAGE.digest)
                assert await may_delete(images, IMAGE.digest)
                assert not await may_delete(images, IMAGE.digest, include_needed=False)
            assert not await may_delete(images, IMAGE.digest)
            assert await may_delete(images, NEWER.digest, include_needed=False)
            managers.are_up = False
            with pytest.raises(Retryable, match="cannot check which images are needed"):
                await may_delete(images, NEWER.digest)

    asyncio.run(body())


def test_image_needed_by_tag_is_retained_after_tag_moves(tmp_path: Path) -> None:
    async def body() -> None:
        managers = Managers(MemoryStore())
        async with node_images(managers, tmp_path) as images, serving(Registry()) as registry:
            name = registry.put("web", "1", IMAGE)
            managers.retain(name)
            assert await may_delete(images, name, IMAGE.digest)
            registry.put("web", "1", NEWER)
            assert not await may_delete(images, name, IMAGE.digest)

    asyncio.run(body())


def test_image_is_retained_if_pull_policy_is_never(tmp_path: Path) -> None:
    async def body() -> None:
        managers = Managers(MemoryStore())
        async with node_images(managers, tmp_path) as images, serving(Registry()) as registry:
            name = registry.put("web", "1", IMAGE)
            managers.retain(name, policy=PullPolicy.NEVER)
            assert not await may_delete(images, name, IMAGE.digest)

    asyncio.run(body())


def test_private_image_is_retained_unless_node_has_credentials(tmp_path: Path) -> None:
    async def body() -> None:
        managers, private = (
            Managers(MemoryStore()),
            Registry(auth="basic", users={"user": "secret"}),
        )
        async with node_images(managers, tmp_path) as images, serving(private) as registry:
            managers.retain(registry.put("web", "1", IMAGE), IMAGE.digest)
            assert not await may_delete(images, IMAGE.digest)
            login = RegistryCredentials(server=registry.server, username="user", password="secret")
            images.needs.logins = lambda: (login,)
            assert await may_delete(images, IMAGE.digest)

    asyncio.run(body())


@pytest.mark.parametrize("state", [NodeState.READY, NodeState.DOWN])
def test_a_pushed_image_is_deleted_only_while_a_reachable_node_stores_it(
    tmp_path: Path, state: NodeState
) -> None:
    async def body() -> None:
        row, node = image("shop/web", "n1"), image_node("n1", state=state)
        node = replace(node, description=replace(node.description, address="10.0.0.1"))
        managers = Managers(MemoryStore(node, row))
        managers.retain(row.reference)
        async with node_images(managers, tmp_path) as images:
            assert await may_delete(images, DIGEST) is (state is NodeState.READY)

    asyncio.run(body())


@pytest.mark.parametrize(
    ("is_in_engine", "is_cache_node", "is_retained"),
    [(False, False, True), (True, True, True), (True, False, False)],
)
def test_cache_retains_last_copies_of_image_missing_from_registry(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_in_engine: bool,
    is_cache_node: bool,
    is_retained: bool,
) -> None:
    monkeypatch.setattr(node_module, "PRESSURE_UNUSED_S", -1.0)

    async def body() -> None:
        managers = Managers(MemoryStore())
        async with node_images(managers, tmp_path) as images, serving(Registry()) as registry:
            scope = images.store.for_login(registry.server, "")
            lost, unneeded, pushed = (scope.add(data) for data in (b"a", b"b", b"c"))
            images.store.add_pulled(lost.digest, (lost,))
            images.store.add_pulled(unneeded.digest, (unneeded,))
            images.store.add_pushed_image(scope, pushed.digest, (pushed,))
            stored = RetainedImage(digest=pushed.digest, is_known=True)
            images.apply_directive(NodeDirective(images=(stored,)))
            copy = AssignedImage(id="a", repository=f"{registry.server}/web", digest=lost.digest)
            # The blob stands for a whole image, and is not a valid manifest.
            monkeypatch.setattr(images.copies, "_is_stored", lambda *_: True)
            images.copies.assign((copy,) if is_cache_node else ())
            images.has_image = mock.AsyncMock(return_value=is_in_engine)
            managers.retain(f"{registry.server}/web:1", lost.digest)
            async for _ in images.remove_images(include_needed=True):
                pass
            missing = scope.missing((lost, unneeded, pushed))
            assert missing == ([unneeded] if is_retained else [lost, unneeded])

    asyncio.run(body())
