"""A manager's API with deployers that have quotas, and the calls that use them up."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from skep.api import codec
from skep.domain.base import SECOND_NS, ClusterId, Pairs, Struct, replace
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    RemoveRequest,
    UpdateServiceRequest,
)
from skep.domain.messages.files import CreateConfigRequest
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.users import ListUsersRequest, ListUsersResponse, Quota, Usage, User, UserRole
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import DOCKER, LogPolicy, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.spec.storage import ConfigSpec
from skep.errors import CallError, Code
from skep.manager.api.control.service import Control
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node, task
from tests.unit.manager.fake_raft import FakeRaft

QUOTA = Quota(tasks=10, objects=3, data_bytes=2_000, log_bytes=100 << 20)
PREVIEW = {"preview": PreviewSpec(stack="shop", name="pr1"), "lifetime_ns": 3600 * SECOND_NS}


class QuotaApi:
    """The API of one manager, with an admin and two deployers that have quotas."""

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
        self._calls += 1
        return await self.send(user, method, kind(request_id=f"r{self._calls}", **fields))

    async def send(self, user: str, method: str, request: Struct) -> bytes:
        role = Role.ADMIN if user == "admin" else Role.DEPLOYER
        identity = Identity(cluster_id=ClusterId("c1"), role=role, name=user)
        current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=1 << 62))
        return await self._handlers[f"skep.v1.Control/{method}"](codec.encode(request))

    async def create(self, user: str, name: str, **changes: Any) -> None:
        service = spec(name, **changes)
        await self.call(user, "CreateService", CreateServiceRequest, spec=service)

    async def update(self, user: str, name: str, **changes: Any) -> None:
        service = spec(name, **changes)
        await self.call(user, "UpdateService", UpdateServiceRequest, ref=name, spec=service)

    async def config(self, user: str, name: str, size: int) -> None:
        config_spec = ConfigSpec(name=name, data=b"x" * size)
        await self.call(user, "CreateConfig", CreateConfigRequest, spec=config_spec)

    async def remove(self, user: str, kind: str, ref: str) -> None:
        await self.call(user, f"Remove{kind}", RemoveRequest, ref=ref)

    async def usage(self, user: str) -> Usage:
        request = codec.encode(ListUsersRequest())
        response = await self._handlers["skep.v1.Users/ListUsers"](request)
        usages = codec.decode(ListUsersResponse, response).usages
        return next((usage for usage in usages if usage.user == user), Usage(user=user))


def spec(
    name: str, log: LogPolicy | None = None, log_options: Pairs = (), **changes: Any
) -> ServiceSpec:
    container = ContainerSpec(
        log_driver="json-file" if log_options else "", log_options=log_options
    )
    task = TaskSpec(
        engine=DOCKER, run=RunSpec(image="web", log=log or LogPolicy(), container=container)
    )
    return ServiceSpec(name=name, task=task, **changes)


def with_api(monkeypatch: pytest.MonkeyPatch, body: Callable[[QuotaApi], Awaitable[None]]) -> None:
    # Verify the index against all rows in every transaction.
    monkeypatch.setattr(LiveIndex, "passes_per_check", 1)

    async def run(env: Env) -> None:
        api = QuotaApi(env)
        await api.open()
        await body(api)

    in_simulation(run)


async def expect_denied(change: Awaitable[object], *fragments: str) -> None:
    with pytest.raises(CallError) as caught:
        await change
    assert caught.value.code is Code.PERMISSION_DENIED
    assert all(fragment in caught.value.message for fragment in fragments), caught.value.message


async def set_quota(api: QuotaApi, **limits: int) -> None:
    def write(tx: Transaction) -> None:
        for user in tx.all(User):
            tx.update(replace(user, quota=Quota(**limits)))

    await api.store.update(write)


async def add_task(api: QuotaApi, name: str, **fields: Any) -> Task:
    """Store a running task of a service's current revision."""
    service = api.store.tables.named(Service, name)
    assert service is not None
    id_ = f"t{api.store.tables.count(Task)}"
    row = task(
        id_,
        TaskState.RUNNING,
        service_id=service.id,
        revision=service.task_revision,
        node_id="n1",
        **fields,
    )
    await api.store.update(lambda tx: tx.create(row))
    return row


async def deploy(api: QuotaApi, user: str, stack: StackSpec, **fields: Any) -> None:
    await api.call(user, "DeployStack", DeployStackRequest, spec=stack, **fields)


async def deploy_service(
    api: QuotaApi, user: str, service: ServiceSpec, replicas: int = 1, **fields: Any
) -> None:
    services = (replace(service, replicas=replicas),)
    await deploy(
        api, user, StackSpec(name=service.name.partition("_")[0], services=services), **fields
    )
