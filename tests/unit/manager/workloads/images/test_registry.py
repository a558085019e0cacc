"""Tests for the built-in registry: who may push and use images, and which nodes may read them."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.messages.control import CreateServiceRequest, RemoveRequest
from skep.domain.messages.images import ImageReport, PushRequest
from skep.domain.rows.images import Blob, Image
from skep.domain.rows.nodes import Availability
from skep.domain.rows.users import Quota, User, UserRole
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.tasktext import reveal
from skep.errors import CallError, Rejected
from skep.manager.api.control.core.services import create_service
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core.permissions import check_writes
from skep.manager.workloads.images.core import registry
from skep.manager.workloads.images.core.copies import UNUSED_GRACE_NS
from skep.manager.workloads.nodes.core.nodes import check_data_loss
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node, task
from tests.unit.manager.workloads.images.rows import DIGEST, image, image_node

DORA = User(id="dora", role=UserRole.DEPLOYER, stacks=("shop*",))


def push(store: MemoryStore, name: str, user: User | None = DORA, **changes: Any) -> Image:
    """Record a push that node n1 received."""
    blobs = (Blob(digest=DIGEST, size_bytes=10),)
    row = replace(Image(id="", name=name, digest=DIGEST, tag="1", blobs=blobs), **changes)
    store.transact(lambda tx: registry.record_push(tx, user, row, NodeId("n1")))
    return next(stored for stored in store.tables.all(Image) if stored.name == name)


def test_image_name_must_start_with_accessible_stack() -> None:
    registry.check_push(DORA, "shop2/web")
    registry.check_push(None, "tools")
    for name in ("bank/web", "tools"):
        with pytest.raises(CallError, match="limited to the stacks shop"):
            registry.check_push(DORA, name)
    limited = replace(DORA, images=("shop/web", "shop2/*"))
    registry.check_push(limited, "shop2/web")
    with pytest.raises(CallError, match="may only push shop/web, shop2"):
        registry.check_push(limited, "shop/db")
    for name in ("", "shop/web:1", f"shop/web@{DIGEST}", "Shop/web", "shop//web", "../web"):
        with pytest.raises(Rejected, match="expected a name such as 'shop/web'"):
            registry.check_push(None, name)


def test_push_creates_image_and_second_push_moves_tag() -> None:
    store = MemoryStore(image_node("n1"), image_node("n2"))
    first = push(store, "shop/web")
    assert first.reference == f"skep.internal/shop/web:1@{DIGEST}"
    assert [copy.node_id for copy in first.copies if copy.is_complete] == ["n1"]
    again = push(store, "shop/web", tag="2")
    assert (again.id, again.tag) == (first.id, "2")
    limited = replace(DORA, quota=Quota(objects=1))
    with pytest.raises(CallError, match="has 1 images, and the limit is 1"):
        push(store, "shop/db", limited)


def test_push_prefers_origin_node_then_nodes_with_images_of_the_stack() -> None:
    store = MemoryStore(image_node("n1"), image_node("n2"), node("n3"), image("shop/web", "n2"))

    def candidates(**fields: Any) -> list[str]:
        request = PushRequest(name="shop/db", **fields)
        return [candidate.id for candidate in registry.push_candidates(store.tables, request)]

    assert candidates() == candidates(node="n3") == ["n2", "n1"]
    assert candidates(node="n1") == ["n1", "n2"]
    assert candidates(node="n2", full=("n2",)) == ["n1"]
    with pytest.raises(
        CallError, match="space left for images; free up disk space on one of n1, n2"
    ):
        candidates(full=("n1", "n2"))
    store = MemoryStore(node("n3"))
    with pytest.raises(CallError, match="no node can store images"):
        candidates()


def test_push_reuses_only_blobs_that_user_may_read() -> None:
    names = ("shop/web", "bank/web", "tools", "shop/db")
    rows = [image(name, "n1", digest=f"sha256:{index:064}") for index, name in enumerate(names)]
    rows[3] = replace(rows[3], copies=())
    store = MemoryStore(image_node("n1"), *rows)
    digests = registry.reusable_digests(store.tables, DORA, NodeId("n1"))
    assert set(digests) == {rows[0].digest, rows[2].digest}
    assert len(registry.reusable_digests(store.tables, None, NodeId("n1"))) == 3


def test_nodes_can_read_images_that_they_store_or_run() -> None:
    reference = image("shop/web").reference
    spec = ServiceSpec(name="web", task=TaskSpec(engine="docker", run=RunSpec(image=reference)))
    store = MemoryStore(
        image_node("n1"), image_node("n2"), image_node("n3"), image("shop/web", "n1")
    )
    service = store.create(spec)
    row = task(service_id=service.id, revision=service.revision, node_id=NodeId("n2"))
    store.transact(lambda tx: tx.create(row))
    for name, is_allowed in (("n1", True), ("n2", True), ("n3", False)):
        assert registry.may_read(store.tables, name, DIGEST) is is_allowed, name
    assert not registry.may_read(store.tables, "n1", f"sha256:{'0' * 64}")


def test_sources_are_other_nodes_with_the_image() -> None:
    nodes = [image_node(name) for name in ("n1", "n2", "n3")]
    for index, host in enumerate(nodes):
        address = replace(host.description, address=f"10.0.0.{index + 1}")
        nodes[index] = replace(host, description=address)
    store = MemoryStore(*nodes, image("shop/web", "n1", "n2"), image("shop/same", "n3"))
    sources = registry.sources_of(store.tables, DIGEST, "n2")
    assert set(sources.addresses) == {"10.0.0.1:7418", "10.0.0.3:7418"}
    with pytest.raises(CallError, match="not found in the cluster"):
        registry.sources_of(store.tables, "sha256:0", "n2")


def test_reports_are_stored_and_full_node_drops_unused_images() -> None:
    old = image("shop/web", "n1", digest=f"sha256:{'1' * 64}")
    new = image("shop/web", "n1")
    store = MemoryStore(image_node("n1"), old, new)

    def report(**fields: Any) -> dict[str, Any]:
        store.transact(lambda tx: registry.apply_report(tx, NodeId("n1"), ImageReport(**fields)))
        return {row.digest: row.copies[0] for row in store.tables.all(Image)}

    assert report(digest=old.digest, problem="no room")[old.digest].problem == "no room"
    assert report(digest=old.digest)[old.digest].is_complete
    assert len(report(needs_space=True)) == 2, "both images are within the grace period"
    aged = [
        replace(row, pushed_at_ns=-UNUSED_GRACE_NS - index) for index, row in enumerate((old, new))
    ]
    store.transact(lambda tx: [tx.update(row) for row in aged])
    assert list(report(needs_space=True)) == [old.digest]


def test_image_can_be_removed_only_if_unused() -> None:
    row = image("shop/web", "n1")
    run = RunSpec(image=row.reference)
    spec = ServiceSpec(name="shop_web", task=TaskSpec(engine="docker", run=run))
    store = MemoryStore(image_node("n1"), row, image("shop/db", "n1"))
    store.create(spec)

    def remove(name: str) -> None:
        request = RemoveRequest(request_id="r", ref=f"{name}@{DIGEST}")
        store.transact(lambda tx: registry.remove_image(tx, request))

    with pytest.raises(CallError, match="in use by shop_web, in a current or rollback revision"):
        remove("shop/web")
    remove("shop/db")
    assert [stored.name for stored in store.tables.all(Image)] == ["shop/web"]
    with pytest.raises(CallError, match=r"image .* not found"):
        remove("shop/db")


# -------------------------------------------------------------------------------------- services


def using(text: str, name: str = "web", **run: Any) -> ServiceSpec:
    return ServiceSpec(name=name, task=TaskSpec(engine="docker", run=RunSpec(image=text, **run)))


def test_service_resolves_to_latest_push_and_never_to_other_registries() -> None:
    newer = f"sha256:{'b' * 64}"
    store = MemoryStore(
        image_node("n1"),
        image("shop/web", tag="latest", pushed_at_ns=1),
        image("shop/web", tag="latest", pushed_at_ns=2, digest=newer),
    )

    def resolve(text: str) -> str:
        return registry.with_digest(store.tables, using(text), "spec").task.run.image

    assert resolve("skep.internal/shop/web") == f"skep.internal/shop/web:latest@{newer}"
    assert resolve(f"skep.internal/shop/web@{DIGEST}") == f"skep.internal/shop/web@{DIGEST}"
    assert resolve("shop/web") == "shop/web", "this name refers to Docker Hub"
    steps = (Hook(image="skep.internal/shop/web"), Hook(command=("a",)))
    spec = registry.with_digest(store.tables, using("busybox", pre_start=steps), "spec")
    images = [step.image for step in spec.task.run.pre_start]
    assert images == [f"skep.internal/shop/web:latest@{newer}", ""]
    for text in (
        "skep.internal/nginx",
        "skep.internal/shop/web:2",
        f"skep.internal/nginx@{DIGEST}",
    ):
        with pytest.raises(CallError, match="not found in the cluster") as error:
            resolve(text)
        assert error.value.details["field"] == "spec.task.run.image"


def test_service_keeps_reference_to_lost_image() -> None:
    """For example, a service that was restored from a backup can still be scaled."""
    text = image("shop/web").reference
    store = MemoryStore(image_node("n1"))
    service = store.create(using(text))
    assert registry.with_digest(store.tables, using(text), "spec") == using(text)
    (problem,) = registry.images_at_risk(store.tables, service)
    assert "is no longer in the cluster: build and push it again" in problem.text


def test_users_are_warned_before_last_copy_is_lost() -> None:
    row = image("shop/web", "n1")
    drained = image_node("n1", availability=Availability.DRAIN)
    store = MemoryStore(image_node("n1"), row)
    service = store.create(using(row.reference))
    assert registry.images_at_risk(store.tables, service) == ()
    store.transact(lambda tx: tx.update(drained))
    (problem,) = registry.images_at_risk(store.tables, service)
    assert reveal(problem.text).endswith("is on n1, which is drained")
    with pytest.raises(CallError, match="has the last copy of image"):
        check_data_loss(store.tables, drained, force=False)
    check_data_loss(store.tables, drained, force=True)


def test_deployer_can_run_and_mount_only_images_of_own_stacks() -> None:
    images = [image(name, "n1") for name in ("bank/web", "shop/web", "tools")]
    store = MemoryStore(image_node("n1"), *images, DORA)
    bank, shop, tools = (row.reference for row in images)

    def deploy(text: str, **run: Any) -> None:
        spec = using(text, "shop_web", **run)
        labels = (("com.docker.stack.namespace", "shop"),)

        def write(tx: Transaction) -> None:
            request = CreateServiceRequest(request_id="r", spec=replace(spec, labels=labels))
            create_service(tx, request, store.new_id)
            check_writes(tx, DORA)
            raise InterruptedError

        with pytest.raises(InterruptedError):
            store.transact(write)

    deploy(shop)
    deploy(tools)
    with pytest.raises(CallError, match="uses image 'bank/web' of stack 'bank'"):
        deploy(bank)
    with pytest.raises(CallError, match="uses image 'bank/web' of stack 'bank'"):
        deploy("busybox", mounts=(Mount(kind=MountKind.IMAGE, source=bank, target="/x"),))
    with pytest.raises(CallError, match="uses image 'bank/web' of stack 'bank'"):
        deploy("busybox", pre_start=(Hook(image=bank, is_per_replica=True),))
