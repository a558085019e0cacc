"""What a deployer may have at a time, and whose quota an object counts to."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from skep.api import codec
from skep.domain.base import ClusterId, Pairs, ServiceId, Struct, replace
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.messages.control import (
    CreateNetworkRequest,
    CreateServiceRequest,
    PauseJobRequest,
    RemoveRequest,
    UpdateServiceRequest,
)
from skep.domain.messages.files import CreateConfigRequest, CreateVolumeRequest
from skep.domain.rows.objects import Cluster, Service
from skep.domain.rows.users import (
    ListUsersRequest,
    ListUsersResponse,
    Quota,
    Usage,
    User,
    UserRole,
)
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.jobs import JobStatus, Overlap, Run, Schedule
from skep.domain.spec.service import (
    DOCKER,
    FailureAction,
    LogPolicy,
    NetworkSpec,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import ConfigSpec, Mount, MountKind
from skep.errors import CallError, Code
from skep.manager.control.service import Control
from skep.manager.leader.client import LeaderClient
from skep.manager.reconciler.index import LiveIndex
from skep.manager.resources.core.quotas import count_of
from skep.manager.store.core.tables import Tables
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import Store
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node, service_spec
from tests.unit.manager.fake_raft import FakeRaft

QUOTA = Quota(tasks=10, objects=3, data_bytes=2_000, log_bytes=100 << 20)


class Desk:
    """The API of one manager, with an admin and two deployers who have a quota."""

    def __init__(self, env: Env) -> None:
        self.now = env.now
        self.store = Store(env)
        FakeRaft(self.store)
        self._handlers = Control(env, self.store, LeaderClient(env, is_leader=True)).handlers()
        self._calls = 0

    async def open(self) -> None:
        deployers = (User(id=n, role=UserRole.DEPLOYER, quota=QUOTA) for n in ("dora", "eve"))
        for row in (*deployers, *map(node, ("n1", "n2", "n3"))):
            await self.store.update(partial(Transaction.create, row=row))

    async def call(self, user: str, method: str, kind: type[Struct], **fields: Any) -> bytes:
        role = Role.ADMIN if user == "admin" else Role.DEPLOYER
        identity = Identity(cluster_id=ClusterId("c1"), role=role, name=user)
        current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=1 << 62))
        self._calls += 1
        request = codec.encode(kind(request_id=f"r{self._calls}", **fields))
        return await self._handlers[f"skep.v1.Control/{method}"](request)

    async def create(self, user: str, name: str, **changes: Any) -> None:
        of = spec(name, **changes)
        await self.call(user, "CreateService", CreateServiceRequest, spec=of)

    async def update(self, user: str, name: str, **changes: Any) -> None:
        of = spec(name, **changes)
        await self.call(user, "UpdateService", UpdateServiceRequest, ref=name, spec=of)

    async def config(self, user: str, name: str, size: int) -> None:
        of = ConfigSpec(name=name, data=b"x" * size)
        await self.call(user, "CreateConfig", CreateConfigRequest, spec=of)

    async def remove(self, user: str, what: str, ref: str) -> None:
        await self.call(user, f"Remove{what}", RemoveRequest, ref=ref)

    async def usage(self, user: str) -> Usage:
        request = codec.encode(ListUsersRequest())
        answer = await self._handlers["skep.v1.People/ListUsers"](request)
        found = codec.decode(ListUsersResponse, answer).usages
        return next((each for each in found if each.user == user), Usage(user=user))


def spec(
    name: str, log: LogPolicy | None = None, log_options: Pairs = (), **changes: Any
) -> ServiceSpec:
    own = ContainerSpec(log_driver="json-file" if log_options else "", log_options=log_options)
    task = TaskSpec(engine=DOCKER, run=RunSpec(image="web", log=log or LogPolicy(), container=own))
    return ServiceSpec(name=name, task=task, **changes)


def at_desk(monkeypatch: pytest.MonkeyPatch, body: Callable[[Desk], Awaitable[None]]) -> None:
    # The index is compared with all rows in each transaction.
    monkeypatch.setattr(LiveIndex, "passes_per_check", 1)

    async def run(env: Env) -> None:
        desk = Desk(env)
        await desk.open()
        await body(desk)

    in_simulation(run)


async def refused(change: Awaitable[object], *words: str) -> None:
    with pytest.raises(CallError) as caught:
        await change
    assert caught.value.code is Code.PERMISSION_DENIED
    assert all(word in caught.value.message for word in words), caught.value.message


def test_tasks_are_counted_before_there_are_any(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(desk: Desk) -> None:
        await desk.create("dora", "web", replicas=8)
        await refused(
            desk.create("dora", "api", replicas=3),
            "deployer dora would have 11 tasks, but the limit is 10",
            "skep user limit dora --tasks N",
        )
        await refused(desk.update("dora", "web", replicas=11), "11 tasks")
        # One on each of three nodes.
        await refused(desk.create("dora", "agent", mode=ServiceMode.GLOBAL), "11 tasks")
        await desk.create("dora", "api", replicas=2)
        assert (await desk.usage("dora")).tasks == 10
        # Others have a quota of their own, and administrators have none.
        await desk.create("eve", "shop", replicas=10)
        await desk.create("admin", "big", replicas=1_000)

    at_desk(monkeypatch, body)


def test_objects_and_their_bytes_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(desk: Desk) -> None:
        await desk.config("dora", "one", 1_500)
        await refused(desk.config("dora", "two", 501), "2001 bytes", "the limit is 2000")
        await desk.config("dora", "two", 100)
        await desk.config("dora", "three", 100)
        await refused(desk.config("dora", "four", 1), "4 services, networks", "the limit is 3")
        await desk.remove("dora", "Config", "one")
        assert await desk.usage("dora") == Usage(user="dora", objects=2, data_bytes=200)
        await desk.config("dora", "four", 1_800)

    at_desk(monkeypatch, body)


def test_tasks_that_a_rollback_would_bring_back_still_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(desk: Desk) -> None:
        for name, action in (("web", FailureAction.ROLLBACK), ("api", FailureAction.PAUSE)):
            await desk.create("dora", name, replicas=9)
            log = LogPolicy(max_files=3)
            policy = UpdatePolicy(failure_action=action)
            await desk.update("dora", name, replicas=1, log=log, update=policy)
            assert (await desk.usage("dora")).tasks == (9 if name == "web" else 1)
            await desk.update("admin", name, replicas=1, log=log)

    at_desk(monkeypatch, body)


def test_labels_are_data_too(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(desk: Desk) -> None:
        labels = (("note", "x" * 1_996),)
        options = (("device", "tmpfs"), ("o", ",".join(["noexec"] * 300)), ("type", "tmpfs"))
        config = ConfigSpec(name="one", data=b"x", labels=labels)
        makes: tuple[tuple[str, type[Struct], dict[str, Any]], ...] = (
            ("Config", CreateConfigRequest, {"spec": config}),
            ("Network", CreateNetworkRequest, {"spec": NetworkSpec(name="one", labels=labels)}),
            ("Volume", CreateVolumeRequest, {"name": "one", "labels": labels}),
            ("Volume", CreateVolumeRequest, {"name": "one", "driver_options": options}),
        )
        await desk.config("dora", "two", 1)
        for what, kind, fields in makes:
            await refused(desk.call("dora", f"Create{what}", kind, **fields), "bytes of configs")

    at_desk(monkeypatch, body)


def test_runs_that_may_overlap_are_counted_before_they_begin(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(desk: Desk) -> None:
        job = ServiceMode.REPLICATED_JOB
        often = Schedule(cron="* * * * *", overlap=Overlap.ALLOW)
        await refused(desk.create("dora", "job", mode=job, schedule=often), "100 tasks")
        everywhere = ServiceMode.GLOBAL_JOB
        await refused(desk.create("dora", "job", mode=everywhere, schedule=often), "300 tasks")
        await desk.create("dora", "job", mode=job, schedule=Schedule(cron="* * * * *"))

    at_desk(monkeypatch, body)


def test_a_run_that_waits_is_not_counted_beside_the_one_at_work() -> None:
    at_work = Run(number=1, revision=1, wanted=3, started_ns=0)
    job = JobStatus(runs=(at_work, replace(at_work, number=2, is_waiting=True)))
    spec = service_spec(mode=ServiceMode.REPLICATED_JOB, replicas=3)
    service = Service(id=ServiceId("s1"), name="web", spec=spec, job=job)
    assert count_of(Tables(), service).tasks == 3


def test_changes_that_share_a_command_are_counted_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(desk: Desk) -> None:
        await desk.config("dora", "one", 10)
        await desk.config("eve", "two", 20)
        await asyncio.gather(
            desk.remove("dora", "Config", "one"),
            desk.remove("eve", "Config", "two"),
            desk.config("dora", "three", 30),
        )
        await desk.config("eve", "four", 40)
        assert await desk.usage("dora") == Usage(user="dora", objects=1, data_bytes=30)
        assert await desk.usage("eve") == Usage(user="eve", objects=1, data_bytes=40)

    at_desk(monkeypatch, body)


def test_what_an_admin_made_may_be_changed_but_not_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(desk: Desk) -> None:
        await desk.create("admin", "web", replicas=100)
        await desk.update("dora", "web", replicas=100, labels=(("a", "b"),))
        assert (await desk.usage("dora")).tasks == 100
        await refused(desk.update("dora", "web", replicas=101), "101 tasks")
        await desk.update("dora", "web", replicas=90)
        await refused(desk.create("dora", "api"), "91 tasks")
        await desk.update("admin", "web", replicas=100)
        assert (await desk.usage("dora")).tasks == 0
        await desk.create("dora", "api")

    at_desk(monkeypatch, body)


def test_small_requests_that_write_much_are_spread_too(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(desk: Desk) -> None:
        labels = (("note", "x" * 200_000),)
        job, daily = ServiceMode.REPLICATED_JOB, Schedule(cron="0 3 * * *")
        await desk.create("admin", "job", mode=job, schedule=daily, labels=labels)
        began = desk.now()
        for turn in range(40):
            await desk.call("dora", "PauseJob", PauseJobRequest, ref="job", is_paused=turn % 2 == 0)
        # 8 MB, of which 4 MiB need not wait.
        assert 3 < desk.now() - began < 4

    at_desk(monkeypatch, body)


def test_volumes_are_counted_before_tasks_bring_them(monkeypatch: pytest.MonkeyPatch) -> None:
    """One for each slot and mount may be hundreds of thousands."""

    def mounting(*sources: str) -> TaskSpec:
        mounts = tuple(
            Mount(kind=MountKind.VOLUME, source=source, target=f"/{number}")
            for number, source in enumerate(sources)
        )
        return TaskSpec(engine=DOCKER, run=RunSpec(image="web", mounts=mounts))

    async def body(desk: Desk) -> None:
        own = mounting("a-{{.Task.Slot}}")

        async def write(method: str, kind: type[Struct], task: TaskSpec, count: int) -> None:
            ref = {"ref": "web"} if method == "UpdateService" else {}
            of = ServiceSpec(name="web", task=task, replicas=count)
            await desk.call("dora", method, kind, spec=of, **ref)

        await refused(write("CreateService", CreateServiceRequest, own, 3), "4 services, networks")
        await write("CreateService", CreateServiceRequest, own, 2)
        await refused(write("UpdateService", UpdateServiceRequest, own, 3), "4 services, networks")
        others = mounting("a-{{.Task.Slot}}", "b-{{.Task.Slot}}")
        await refused(write("UpdateService", UpdateServiceRequest, others, 2), "services, networks")
        for number in (1, 2):
            await desk.call("dora", "CreateVolume", CreateVolumeRequest, name=f"a-{number}")
        await write("UpdateService", UpdateServiceRequest, own, 1)
        await write("UpdateService", UpdateServiceRequest, own, 2)

    at_desk(monkeypatch, body)


def test_one_deployers_networks_leave_addresses_to_others(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(desk: Desk) -> None:
        await desk.store.update(partial(Transaction.create, row=Cluster(id="c1", block=32)))

        async def network(user: str, name: str, subnet: str) -> None:
            wanted = NetworkSpec(name=name, subnet=subnet)
            await desk.call(user, "CreateNetwork", CreateNetworkRequest, spec=wanted)

        await refused(network("dora", "all", "10.0.0.0/8"), "deployer dora", "25%", "smaller")
        await network("dora", "one", "10.64.0.0/11")
        await network("dora", "two", "10.96.0.0/11")
        await refused(network("dora", "three", "10.1.0.0/24"), "25%")
        await network("dora", "outside", "172.16.0.0/12")
        await network("eve", "three", "10.1.0.0/24")
        await network("admin", "all", "10.0.0.0/8")

    at_desk(monkeypatch, body)


def test_a_log_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(desk: Desk) -> None:
        log = LogPolicy(max_bytes=90_000 << 30, max_files=1_000)
        await refused(desk.create("dora", "web", log=log), "bytes of log", "--log N")
        many = LogPolicy(max_bytes=1, max_files=1_000)
        await refused(desk.create("dora", "web", log=many), "bytes of log", "--log N")
        for size in ("90000g", "1e15"):
            options = (("max-size", size),)
            await refused(desk.create("dora", "web", log_options=options), "bytes of log")
        await desk.create("dora", "web", log=LogPolicy(max_bytes=50 << 20, max_files=2))
        await desk.create("admin", "api", log=log)

    at_desk(monkeypatch, body)
