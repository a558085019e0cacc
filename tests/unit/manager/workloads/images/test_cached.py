"""Tests for the placement of copies of registry images."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NodeId, RegistryId, replace
from skep.domain.messages.images import ImageReport
from skep.domain.rows.images import CachedImage, CachedImageStatus
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Registry, Service
from skep.domain.spec.service import Placement, ServiceSpec
from skep.manager.orchestration.dispatcher.core.nodes import directive_for, nodes_fetching_with
from skep.manager.workloads.images.core import cached
from skep.manager.workloads.images.core.peers import may_read_pulled, pulled_sources
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.workloads.images.rows import (
    PULLED_DIGEST,
    REPOSITORY,
    cluster,
    numbered_node,
    web,
)

LOGIN = Registry(id=RegistryId("r"), name="ghcr.io", username="u", password="p")


def sync(store: MemoryStore) -> list[str]:
    """Run a pass, and return the nodes that are assigned a copy."""
    uses: dict[str, cached.ImageUse] = {}
    for service in store.tables.all(Service):
        cached.add_uses(store.tables, service, uses)
    rows = {**dict.fromkeys(row.id for row in store.tables.all(CachedImage)), **uses}
    store.transact(lambda tx: cached.sync_cached_images(tx, rows))
    return [copy.node_id for row in store.tables.all(CachedImage) for copy in row.copies]


def report(store: MemoryStore, *node_ids: str, problem: str = "") -> None:
    (image,) = store.tables.all(CachedImage)
    message = ImageReport(cached_id=image.id, problem=problem)
    for node_id in node_ids:
        store.transact(lambda tx, i=node_id: cached.apply_cache_report(tx, NodeId(i), message))


def change(store: MemoryStore, node_id: str, **fields: Any) -> None:
    node = store.tables.get(Node, node_id)
    assert node is not None
    store.transact(lambda tx: tx.update(replace(node, **fields)))


def status(store: MemoryStore) -> CachedImageStatus:
    return cached.list_cache_statuses(store.tables, store.service("web"))[0]


def only_on(*constraints: str) -> ServiceSpec:
    return replace(web(), task=replace(web().task, placement=Placement(constraints=constraints)))


def test_single_replica_has_a_copy_on_its_node_and_on_another() -> None:
    store = cluster(5)
    first, second = sync(store)
    assert first == "n5"
    assert status(store) == CachedImageStatus(name=REPOSITORY), "copies in progress are no problem"
    report(store, first, second, "n99")
    assert status(store).nodes == tuple(sorted((first, second)))
    assert pulled_sources(store.tables, PULLED_DIGEST, second).preferred == ("10.0.0.5:7",)
    assert pulled_sources(store.tables, PULLED_DIGEST, first).fallbacks == (
        f"10.0.0.{second[1:]}:7",
    )


@pytest.mark.parametrize("is_stopped", [False, True])
def test_service_without_tasks_has_copies_until_it_is_removed(*, is_stopped: bool) -> None:
    store = MemoryStore(*map(numbered_node, range(3)))
    service = store.create(replace(web(), replicas=int(is_stopped)))
    store.transact(lambda tx: tx.update(replace(service, is_stopped=is_stopped)))
    assert len(sync(store)) == 2
    store.transact(lambda tx: tx.update(replace(service, is_removing=True)))
    assert sync(store) == []


@pytest.mark.parametrize("event", ["down", "drained", "removed", "deleted"])
def test_copy_is_made_again(event: str) -> None:
    store = cluster(nodes=3)
    lost, kept = sync(store)
    report(store, lost, kept)
    match event:
        case "down":
            change(store, lost, state=NodeState.DOWN)
        case "drained":
            change(store, lost, availability=Availability.DRAIN)
        case "removed":
            store.transact(lambda tx: tx.remove(Node, lost))
        case "deleted":
            report(store, lost, problem="missing")
    (new,) = {*sync(store)} - {lost, kept}
    report(store, new)
    assert sync(store) == [kept, new]


def test_one_copy_is_a_problem_unless_the_cluster_has_one_node() -> None:
    alone, pair = cluster(0, nodes=1), cluster(0, nodes=2)
    assert (sync(alone), status(alone).problem) == ([], "")
    report(pair, *sync(pair))
    change(pair, "n1", state=NodeState.DOWN)
    sync(pair)
    assert (status(pair).nodes, status(pair).problem) == (("n0",), "no other node is available")
    report(pair, "n0", problem=f"cannot download {PULLED_DIGEST}")
    assert status(pair).problem == "n0: cannot download sha256:..."


def test_failing_registry_does_not_involve_every_node() -> None:
    store = cluster()
    for _ in range(5):
        report(store, *sync(store), problem="status 429")
    assert len(sync(store)) == 4


def test_private_image_stays_on_the_nodes_where_its_service_could_run() -> None:
    public, private = (MemoryStore(*map(numbered_node, range(4)), *rows) for rows in ((), (LOGIN,)))
    for store in (public, private):
        store.create(only_on("node.id == n2"))
    assert (sync(public)[0], len(sync(public))) == ("n2", 2)
    assert sync(private) == ["n2"]
    assert may_read_pulled(private.tables, "n2", REPOSITORY, PULLED_DIGEST, "ghcr.io")
    assert not may_read_pulled(private.tables, "n2", REPOSITORY, PULLED_DIGEST, "bank@ghcr.io")
    assert not may_read_pulled(private.tables, "n1", REPOSITORY, PULLED_DIGEST, "ghcr.io")


def test_credentials_are_sent_only_while_a_copy_is_incomplete() -> None:
    store = MemoryStore(*map(numbered_node, range(2)), LOGIN)
    store.create(web())
    sync(store)
    report(store, "n0")
    complete, incomplete = (directive_for(store.tables, NodeId(i)) for i in ("n0", "n1"))
    assert complete is not None
    assert incomplete is not None
    assert complete.cached_images[0].credentials is None
    assert incomplete.cached_images[0].credentials is not None
    assert nodes_fetching_with(store.tables, LOGIN.name) == ["n1"]


def test_copies_are_extended_for_a_new_architecture() -> None:
    store = cluster(0, nodes=2)
    report(store, *sync(store))
    arm = numbered_node(7)
    arm = replace(arm, description=replace(arm.description, arch="aarch64"))
    store.transact(lambda tx: tx.create(arm))
    sync(store)
    (image,) = store.tables.all(CachedImage)
    assert "arm64" in image.architectures
    assert [copy.is_complete for copy in image.copies] == [False, False]
