"""Who may push and use the cluster's own images, and which nodes may read them."""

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
from skep.errors import CallError, Rejected
from skep.manager.authorization.core.permissions import check_writes
from skep.manager.control.core.nodes import check_data_loss
from skep.manager.control.core.services import create_service
from skep.manager.images.core import registry
from skep.manager.images.core.copies import UNUSED_GRACE_NS
from skep.manager.store.core.transaction import Transaction
from tests.unit.manager.build import node, task
from tests.unit.manager.control.memorystore import MemoryStore
from tests.unit.manager.images.test_copies import DIGEST, image, keeping

DORA = User(id="dora", role=UserRole.DEPLOYER, stacks=("shop*",))


def pushed(store: MemoryStore, name: str, user: User | None = DORA, **changes: Any) -> Image:
    """A push that node n1 has received."""
    blobs = (Blob(digest=DIGEST, size_bytes=10),)
    row = replace(Image(id="", name=name, digest=DIGEST, tag="1", blobs=blobs), **changes)
    store.do(lambda tx: registry.record_push(tx, user, row, NodeId("n1")))
    return next(each for each in store.tables.all(Image) if each.name == name)


def test_names_begin_with_a_stack_that_the_user_has() -> None:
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


def test_a_push_becomes_an_image_with_one_copy_and_a_second_one_moves_its_tag() -> None:
    store = MemoryStore(keeping("n1"), keeping("n2"))
    first = pushed(store, "shop/web")
    assert first.reference == f"skep.internal/shop/web:1@{DIGEST}"
    assert [copy.node_id for copy in first.copies if copy.is_complete] == ["n1"]
    again = pushed(store, "shop/web", tag="2")
    assert (again.id, again.tag) == (first.id, "2")
    limited = replace(DORA, quota=Quota(objects=1))
    with pytest.raises(CallError, match="has 1 images, and the limit is 1"):
        pushed(store, "shop/db", limited)


def test_a_push_goes_to_the_node_where_it_began_or_that_has_the_stacks_images() -> None:
    store = MemoryStore(keeping("n1"), keeping("n2"), node("n3"), image("shop/web", "n2"))

    def found(**about: Any) -> list[str]:
        request = PushRequest(name="shop/db", **about)
        return [each.id for each in registry.push_candidates(store.tables, request)]

    assert found() == found(node="n3") == ["n2", "n1"]
    assert found(node="n1") == ["n1", "n2"]
    assert found(node="n2", exclude_nodes=("n2",)) == ["n1"]
    with pytest.raises(
        CallError, match="space left for images; free up disk space on one of n1, n2"
    ):
        found(exclude_nodes=("n1", "n2"))
    store = MemoryStore(node("n3"))
    with pytest.raises(CallError, match="no node can store images"):
        found()


def test_a_push_uses_only_what_its_user_may_read() -> None:
    names = ("shop/web", "bank/web", "tools", "shop/db")
    rows = [image(name, "n1", digest=f"sha256:{place:064}") for place, name in enumerate(names)]
    rows[3] = replace(rows[3], copies=())
    store = MemoryStore(keeping("n1"), *rows)
    found = registry.reusable_digests(store.tables, DORA, NodeId("n1"))
    assert set(found) == {rows[0].digest, rows[2].digest}
    assert len(registry.reusable_digests(store.tables, None, NodeId("n1"))) == 3


def test_nodes_read_what_they_keep_or_run() -> None:
    reference = image("shop/web").reference
    spec = ServiceSpec(name="web", task=TaskSpec(engine="docker", run=RunSpec(image=reference)))
    store = MemoryStore(keeping("n1"), keeping("n2"), keeping("n3"), image("shop/web", "n1"))
    service = store.create(spec)
    row = task(service_id=service.id, revision=service.revision, node_id=NodeId("n2"))
    store.do(lambda tx: tx.create(row))
    for name, may in (("n1", True), ("n2", True), ("n3", False)):
        assert registry.may_read(store.tables, name, DIGEST) is may, name
    assert not registry.may_read(store.tables, "n1", f"sha256:{'0' * 64}")


def test_nodes_find_others_that_have_an_image() -> None:
    nodes = [keeping(name) for name in ("n1", "n2", "n3")]
    for place, each in enumerate(nodes):
        address = replace(each.description, address=f"10.0.0.{place + 1}")
        nodes[place] = replace(each, description=address)
    store = MemoryStore(*nodes, image("shop/web", "n1", "n2"), image("shop/same", "n3"))
    found = registry.sources_of(store.tables, DIGEST, "n2")
    assert set(found.addresses) == {"10.0.0.1:7418", "10.0.0.3:7418"}
    with pytest.raises(CallError, match="not found in the cluster"):
        registry.sources_of(store.tables, "sha256:0", "n2")


def test_reports_of_nodes_are_written_and_a_full_one_loses_what_no_service_needs() -> None:
    old = image("shop/web", "n1", digest=f"sha256:{'1' * 64}")
    new = image("shop/web", "n1")
    store = MemoryStore(keeping("n1"), old, new)

    def report(**given: Any) -> dict[str, Any]:
        store.do(lambda tx: registry.apply_report(tx, NodeId("n1"), ImageReport(**given)))
        return {each.digest: each.copies[0] for each in store.tables.all(Image)}

    assert report(digest=old.digest, problem="no room")[old.digest].problem == "no room"
    assert report(digest=old.digest)[old.digest].is_complete
    assert len(report(needs_space=True)) == 2, "all of it is new, by this store's clock"
    aged = [
        replace(each, pushed_at_ns=-UNUSED_GRACE_NS - place)
        for place, each in enumerate((old, new))
    ]
    store.do(lambda tx: [tx.update(each) for each in aged])
    assert list(report(needs_space=True)) == [old.digest]


def test_an_image_is_removed_when_no_service_runs_it_or_could_go_back_to_it() -> None:
    row = image("shop/web", "n1")
    run = RunSpec(image=row.reference)
    spec = ServiceSpec(name="shop_web", task=TaskSpec(engine="docker", run=run))
    store = MemoryStore(keeping("n1"), row, image("shop/db", "n1"))
    store.create(spec)

    def remove(name: str) -> None:
        request = RemoveRequest(request_id="r", ref=f"{name}@{DIGEST}")
        store.do(lambda tx: registry.remove_image(tx, request))

    with pytest.raises(CallError, match="in use by shop_web, either now or for a rollback"):
        remove("shop/web")
    remove("shop/db")
    assert [each.name for each in store.tables.all(Image)] == ["shop/web"]
    with pytest.raises(CallError, match=r"image .* not found"):
        remove("shop/db")


# -------------------------------------------------------------------------------------- services


def using(text: str, name: str = "web", **run: Any) -> ServiceSpec:
    return ServiceSpec(name=name, task=TaskSpec(engine="docker", run=RunSpec(image=text, **run)))


def test_a_service_gets_the_digest_of_the_last_push_and_nothing_from_elsewhere() -> None:
    newer = f"sha256:{'b' * 64}"
    store = MemoryStore(
        keeping("n1"),
        image("shop/web", tag="latest", pushed_at_ns=1),
        image("shop/web", tag="latest", pushed_at_ns=2, digest=newer),
    )

    def found(text: str) -> str:
        return registry.with_digest(store.tables, using(text), "spec").task.run.image

    assert found("skep.internal/shop/web") == f"skep.internal/shop/web:latest@{newer}"
    assert found(f"skep.internal/shop/web@{DIGEST}") == f"skep.internal/shop/web@{DIGEST}"
    assert found("shop/web") == "shop/web", "that is Docker Hub's"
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
            found(text)
        assert error.value.details["field"] == "spec.task.run.image"


def test_a_service_keeps_an_image_that_is_lost() -> None:
    """Such as one of a backup, whose service is to be scaled."""
    text = image("shop/web").reference
    store = MemoryStore(keeping("n1"))
    service = store.create(using(text))
    assert registry.with_digest(store.tables, using(text), "spec") == using(text)
    (problem,) = registry.images_at_risk(store.tables, service)
    assert "is no longer in the cluster: build and push it again" in problem.text


def test_users_are_warned_before_the_last_copy_goes() -> None:
    row = image("shop/web", "n1")
    drained = keeping("n1", availability=Availability.DRAIN)
    store = MemoryStore(keeping("n1"), row)
    service = store.create(using(row.reference))
    assert registry.images_at_risk(store.tables, service) == ()
    store.do(lambda tx: tx.update(drained))
    (problem,) = registry.images_at_risk(store.tables, service)
    assert problem.text.endswith("is on n1, which is drained")
    with pytest.raises(CallError, match="has the last copy of image"):
        check_data_loss(store.tables, drained, force=False)
    check_data_loss(store.tables, drained, force=True)


def test_a_deployer_runs_and_mounts_images_of_own_stacks_only() -> None:
    images = [image(name, "n1") for name in ("bank/web", "shop/web", "tools")]
    store = MemoryStore(keeping("n1"), *images, DORA)
    bank, shop, tools = (each.reference for each in images)

    def deploy(text: str, **run: Any) -> None:
        spec = using(text, "shop_web", **run)
        labels = (("com.docker.stack.namespace", "shop"),)

        def write(tx: Transaction) -> None:
            request = CreateServiceRequest(request_id="r", spec=replace(spec, labels=labels))
            create_service(tx, request, store.new_id)
            check_writes(tx, DORA)
            raise InterruptedError

        with pytest.raises(InterruptedError):
            store.do(write)

    deploy(shop)
    deploy(tools)
    with pytest.raises(CallError, match="uses image 'bank/web' of stack 'bank'"):
        deploy(bank)
    with pytest.raises(CallError, match="uses image 'bank/web' of stack 'bank'"):
        deploy("busybox", mounts=(Mount(kind=MountKind.IMAGE, source=bank, target="/x"),))
    with pytest.raises(CallError, match="uses image 'bank/web' of stack 'bank'"):
        deploy("busybox", pre_start=(Hook(image=bank, is_per_replica=True),))


def test_invalid_blobs_of_a_stored_image_are_not_passed_on() -> None:
    valid = Blob(digest=DIGEST, size_bytes=10)
    row = image("shop/web", blobs=(valid, Blob(digest="sha256:../marker", size_bytes=1)))
    assert registry.sources_of(MemoryStore(row).tables, DIGEST, "n2").blobs == (valid,)
