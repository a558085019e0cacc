"""The work of reads and removals does not grow with the product of a deployer's objects."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from skep.domain.base import NetworkId, StackId, VolumeId, replace
from skep.domain.identity import Role
from skep.domain.messages.control import ListServicesRequest, WatchRequest
from skep.domain.messages.files import ListVolumesRequest
from skep.domain.messages.tables import GetTableRequest
from skep.domain.rows.objects import Attachment, Config, Network, Object, Service, Volume
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.states import TaskState
from skep.domain.spec.order import Dependency
from skep.domain.spec.service import NetworkSpec, NetworkUse, ServiceSpec, StackSpec
from skep.domain.spec.storage import ConfigSpec, FileReference, Mount, MountKind
from skep.errors import Code
from skep.manager.api.control.core.stacks import remove_stack
from skep.manager.api.dockerapi.core.filters import select
from skep.manager.database.rpc import pauses
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.server import tables
from skep.manager.workloads.authorization.core.ownership import Owners
from skep.manager.workloads.authorization.core.permissions import check_spec
from skep.manager.workloads.resources.core import volume_users
from skep.manager.workloads.resources.core.volume_users import VolumeMatcher, VolumeUsers
from skep.manager.workloads.resources.core.volumes import volume_views
from skep.manager.workloads.stacks.core.releases import downgrades
from skep.manager.workloads.stacks.core.releases.downgrades import downgraded_services
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.api.control.deployers import ANNA, remove_request, spec
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node, service, task
from tests.unit.manager.workloads.authorization.outsider import Manager, act_as

SHOP = Stack(id=StackId("shop"), name="shop", spec=StackSpec(name="shop"))
Work = Callable[[], object]


def count_lines(work: Work) -> int:
    """Count the lines of Python that `work` executes."""
    counter = itertools.count()

    def trace(*_: object) -> Any:
        next(counter)
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(previous)
    return next(counter)


def store(*rows: Object) -> View:
    database = MemoryStore()
    database.transact(lambda tx: [tx.create(row) for row in rows])
    return database.tables


def mounting(name: str, *sources: str, subpath: str = "") -> ServiceSpec:
    mounts = (
        Mount(kind=MountKind.VOLUME, source=source, target=f"/{index}", subpath=subpath)
        for index, source in enumerate(sources)
    )
    return spec(name, mounts=tuple(mounts))


def as_row(service_spec: ServiceSpec, stack: str | None = None) -> Service:
    return service(service_spec.name, service_spec.name, spec=service_spec, stack_id=stack)


def make_volumes(count: int) -> list[Volume]:
    return [
        Volume(id=VolumeId(f"volume{n}"), name=f"shop_v{n}", stack="shop") for n in range(count)
    ]


def make_networks(count: int) -> list[Network]:
    return [
        Network(
            id=NetworkId(f"n{n}"), name=f"n{n}", spec=NetworkSpec(name=f"n{n}"), stack_id=SHOP.id
        )
        for n in range(count)
    ]


def list_volumes(count: int) -> Work:
    services = (as_row(mounting(f"s{n}", f"shop_v{n}")) for n in range(count))
    view = store(*services, *make_volumes(count))
    return lambda: volume_views(view, view.all(Volume))


def list_volumes_of_templates(count: int) -> Work:
    sources = ("shop_{{.Task.Slot}}" + f"x{n}" + "{{.Task.Slot}}" for n in range(2 * count))
    view = store(as_row(mounting("web", *sources)), *make_volumes(count))
    return lambda: (
        volume_views(view, view.all(Volume)),
        select(view, Volume, {"dangling": ("1",)}),
    )


def list_dangling_networks(count: int) -> Work:
    attachments = (Attachment(network_id=NetworkId("other"), address="10.0.0.2"),)
    tasks = (task(f"t{n}", attachments=attachments) for n in range(count))
    view = store(service(), *tasks, *make_networks(count))
    return lambda: select(view, Network, {"dangling": ("true",)})


def remove_chain(count: int) -> Work:
    chain = tuple(Dependency(service=f"s{n + 1}", on=f"s{n}") for n in range(count - 1))
    stack = replace(SHOP, spec=replace(SHOP.spec, dependencies=chain))
    last = f"s{count - 1}"
    running = replace(task(state=TaskState.RUNNING, node_id="n1"), service_id=last)
    view = store(stack, node(), running, *(as_row(spec(f"s{n}"), SHOP.id) for n in range(count)))
    return lambda: remove_stack(Transaction(view, 0), remove_request("shop"))


def remove_files_and_networks(count: int) -> Work:
    other = spec("other", configs=(FileReference(name="other", id="other"),))
    other = replace(other, task=replace(other.task, networks=(NetworkUse(network="other"),)))
    services = (as_row(replace(other, name=f"s{n}")) for n in range(count))
    make: Any = Config
    configs = (
        make(id=f"c{n}", name=f"c{n}", stack="shop", spec=ConfigSpec(name=f"c{n}", data=b"x"))
        for n in range(count)
    )
    view = store(SHOP, *services, *configs, *make_networks(count))
    return lambda: remove_stack(Transaction(view, 0), remove_request("shop"))


def authorize_templates(count: int) -> Work:
    row = as_row(mounting("web", *(f"shop_{n}" + "{{.Task.Slot}}" for n in range(count))), SHOP.id)
    stacks = (replace(SHOP, id=f"shop{n}", name=f"shop_{n}") for n in range(count))
    view = store(SHOP, *stacks, *make_volumes(count))
    return lambda: check_spec(Owners(view), ANNA, None, row)


def roll_back(old: list[ServiceSpec], new: list[ServiceSpec]) -> Callable[[], tuple[str, ...]]:
    specs = [StackSpec(name="shop", services=tuple(services)) for services in (old, new)]
    revisions = (
        StackRevision(id=stack_revision_id(SHOP.id, n), stack_id=SHOP.id, number=n, spec=stack_spec)
        for n, stack_spec in enumerate(specs, 1)
    )
    stack = replace(SHOP, spec=specs[1], revision=2)
    view = store(stack, *revisions)
    return lambda: downgraded_services(view, stack, specs[0])


def preview_rollback(count: int) -> Work:
    old, new = ([mounting(f"{era}{n}", f"{era}{n}") for n in range(count)] for era in "ab")
    return roll_back(old, new)


@pytest.mark.slow
@pytest.mark.parametrize(
    "prepare",
    [
        list_volumes,
        list_volumes_of_templates,
        list_dangling_networks,
        remove_chain,
        remove_files_and_networks,
        authorize_templates,
        preview_rollback,
    ],
)
def test_twice_the_objects_take_twice_the_work(prepare: Callable[[int], Work]) -> None:
    small, large = count_lines(prepare(40)), count_lines(prepare(80))
    assert large < 2.3 * small


def test_templates_beyond_the_limit_count_as_users_if_their_ends_match() -> None:
    sources = [f"shop_{{{{.Task.Slot}}}}x{n}{{{{.Task.Slot}}}}" for n in range(100)]
    few, many = (
        mounting("web", *sources[:count]) for count in (volume_users.COMPARISONS_LIMIT, 100)
    )
    for web, name, is_used in (
        (few, "shop_1x52", True),
        (few, "shop_data", False),
        (many, "shop_data", True),
        (many, "bank_data", False),
    ):
        assert VolumeMatcher(name).is_used_by(web) is is_used
        assert VolumeUsers(store(as_row(web))).find(name) == ({"web"} if is_used else set())


def test_a_rollback_that_is_too_large_to_check_counts_as_a_downgrade(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    old = [mounting("old", "data", subpath="old"), spec("stateless")]
    new = [mounting(f"new{n}", "data", subpath=f"new{n}") for n in range(10)]
    assert roll_back(old, new)() == ()
    for limit in (5, 20):
        monkeypatch.setattr(downgrades, "WORK_LIMIT", limit)
        assert roll_back(old, new)() == ("old",)


@pytest.mark.slow
@pytest.mark.parametrize(
    "call", ["ListVolumes", "ListServices", "Watch", "/volumes", "/images/json"]
)
def test_long_reads_pause(call: str, monkeypatch: pytest.MonkeyPatch) -> None:
    count = 20

    async def body(env: Env) -> None:
        manager = Manager(env)
        await manager.fill("secret")
        await manager.create(*make_volumes(count))
        for n in range(count):
            await manager.create(
                as_row(spec(f"s{n}")), replace(task(f"task{n}"), service_id=f"s{n}")
            )
        monkeypatch.setattr(pauses, "MAX_BUSY_S", -1.0)
        sleep = Mock(wraps=env.clock.sleep)
        monkeypatch.setattr(env.clock, "sleep", sleep)
        requests = {
            "ListVolumes": ListVolumesRequest(),
            "ListServices": ListServicesRequest(),
            "Watch": WatchRequest(from_version=0),
        }
        if call in requests:
            await manager.call(call, requests[call])
        else:
            await manager.call_docker_api("GET", call)
        # These responses are built in one pass and redacted or encoded in another.
        passes = 2 if call in ("ListVolumes", "ListServices", "/volumes") else 1
        assert [sleep_call.args for sleep_call in sleep.call_args_list].count(
            (0.0,)
        ) >= passes * count

    in_simulation(body, range(1))


def test_show_leaves_large_objects_to_the_client(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "READ_LIMIT_BYTES", 20_000)

    async def body(env: Env) -> None:
        manager = Manager(env)
        await manager.fill("secret")
        act_as(Role.ADMIN, "root")
        await manager.create(as_row(spec("web", args=("x" * 5_000,))))
        request = GetTableRequest(command="service.inspect", refs=("web",))
        assert isinstance(await manager.respond("GetTable", request), bytes)
        error = await manager.respond("GetTable", replace(request, refs=("web",) * 10))
        assert error == (Code.UNIMPLEMENTED, "the objects are too large for this call")

    in_simulation(body, range(1))
