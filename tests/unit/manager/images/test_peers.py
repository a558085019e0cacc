"""Images of registries: which node asks which other one for them, and who may."""

from __future__ import annotations

from skep.domain.base import NodeId, RegistryId, pairs, replace
from skep.domain.messages.images import PulledSources
from skep.domain.rows.images import PORT_ATTRIBUTE
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Registry
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.manager.images.core.peers import may_read_pulled, pulled_sources
from tests.unit.manager.build import node, service_spec, task
from tests.unit.manager.control.memorystore import MemoryStore

DIGEST = f"sha256:{'a' * 64}"
REPOSITORY = "ghcr.io/acme/web"


def keeping(number: int) -> Node:
    of = node(f"n{number}")
    description = replace(
        of.description, address=f"10.0.0.{number}", attributes=pairs({PORT_ATTRIBUTE: "7"})
    )
    return replace(of, description=description)


def web(name: str = "web") -> ServiceSpec:
    spec = service_spec(name)
    run = replace(spec.task.run, image=f"{REPOSITORY}:1", image_digest=DIGEST)
    return replace(spec, task=replace(spec.task, run=run, engine=DOCKER))


def cluster(*on: int, nodes: int = 12) -> MemoryStore:
    """A cluster where these nodes run the image."""
    store = MemoryStore(*(keeping(number) for number in range(nodes)))
    of = store.create(web())
    for number in on:
        row = task(f"t{number}", service_id=of.id, node_id=NodeId(f"n{number}"), slot=number)
        store.do(lambda tx, row=row: tx.create(row))
    return store


def address(of: Node) -> str:
    return f"{of.description.address}:7"


def sources(store: MemoryStore) -> dict[str, PulledSources]:
    nodes = store.tables.all(Node)
    return {address(row): pulled_sources(store.tables, DIGEST, row.id) for row in nodes}


def test_one_node_asks_the_registry_and_the_others_form_a_tree() -> None:
    store = cluster(*range(10))
    found = {at: each for at, each in sources(store).items() if each.first or each.others}
    assert len(found) == 10
    [root] = (at for at, each in found.items() if not each.first)
    for at, each in found.items():
        assert at not in (*each.first, *each.others)
        assert at == root or each.first[-1] == root
        assert len(each.first) <= 3
    nearest = [each.first[0] for each in found.values() if each.first]
    assert max(map(nearest.count, nearest)) == 2, "nobody gives it to more than two"
    assert sum(each.is_keeper for each in found.values()) == 2
    # The next node to need it changes nobody's place.
    assert sources(cluster(*range(11)))[root].first in ((), sources(store)[root].first)


def test_a_node_waits_for_none_that_may_wait_for_it() -> None:
    """Also where two managers know different nodes."""
    some, all_ = sources(cluster(1, 2, 3, 5, 8)), sources(cluster(*range(12)))
    above = {at: {*some[at].first, *all_[at].first} for at in all_}
    for at in above:
        waits_for, seen = list(above[at]), set[str]()
        while waits_for:
            seen.add(each := waits_for.pop())
            waits_for += above[each] - seen
        assert at not in seen


def test_a_node_that_is_alone_asks_no_other() -> None:
    alone = cluster(0, nodes=1)
    assert pulled_sources(alone.tables, DIGEST, "n0") == PulledSources(is_keeper=True)
    assert pulled_sources(cluster(0).tables, DIGEST, "n0").are_others
    assert pulled_sources(cluster(0).tables, DIGEST, "n1") == PulledSources()


def test_a_node_reads_what_a_stack_of_its_tasks_may_use() -> None:
    store = MemoryStore(node("n1"), node("n2"))
    for number, name in enumerate(("ghcr.io", "shop@ghcr.io", "bank@ghcr.io")):
        login = Registry(id=RegistryId(f"r{number}"), name=name, username="u", password="p")
        store.do(lambda tx, row=login: tx.create(row))
    store.deploy(web("shop_web"), name="shop")
    of = store.service("shop_web")
    row = task(service_id=of.id, node_id=NodeId("n1"), state=TaskState.PREPARING)
    store.do(lambda tx: tx.create(row))

    def may(login: str, node_id: str = "n1", digest: str = DIGEST) -> bool:
        return may_read_pulled(store.tables, node_id, REPOSITORY, digest, login)

    assert may("shop@ghcr.io")
    assert may("")
    assert not may("ghcr.io"), "its stack has another one"
    assert not may("bank@ghcr.io")
    assert not may("", node_id="n2")
    assert not may("", digest=f"sha256:{'b' * 64}")
