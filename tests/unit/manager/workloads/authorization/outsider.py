"""A leader's API as it appears to a deployer who cannot access the stack "bank"."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, cast

from skep.api import codec
from skep.api.methods import METHODS
from skep.domain.base import SECOND_NS, ClusterId, ServiceId, Struct, VolumeId, replace
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.messages.calls import Call, CallBatch
from skep.domain.messages.control import (
    DeployStackRequest,
    GetRequest,
    ListRevisionsRequest,
    ListServicesRequest,
    ListStackRevisionsRequest,
    ListTasksRequest,
    WatchRequest,
)
from skep.domain.messages.execution import ExecMessage, VolumeAction, VolumeRequest
from skep.domain.messages.files import CreateSecretRequest, SetRegistryRequest
from skep.domain.messages.history import Annotation, GetHistoryRequest, HistoryScope
from skep.domain.messages.oneoffs import OneOffSpec, StartOneOffRequest
from skep.domain.messages.planning import PlanStackRequest, PlanTeardownRequest
from skep.domain.messages.tables import GetTableRequest
from skep.domain.rows.objects import Cluster, Object, Service, Volume
from skep.domain.rows.states import TaskState
from skep.domain.rows.users import GetPermissionsRequest, RenewUserRequest
from skep.domain.spec.service import DOCKER, StackSpec
from skep.domain.spec.storage import FileReference, SecretSpec
from skep.domain.tasktext import quote
from skep.errors import CallError, Code, Rejected
from skep.manager.api.dockerapi.context import Context, create_context
from skep.manager.api.dockerapi.messages import Request, Response
from skep.manager.api.dockerapi.service import DockerApiRouter
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.timeseries.core.annotations import CRASH
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.identity.permissions import PERMISSIONS
from skep.runtime.env import Env
from tests.support.ledger import build_ledger, copy_on
from tests.support.simulated import in_simulation
from tests.unit.manager.api.control.deployers import ANNA, spec
from tests.unit.manager.api.control.whole_api import (
    Dispatcher,
    HistoryInMemory,
    quote_output,
    read_stream,
    serve_all,
)
from tests.unit.manager.api.dockerapi.harness import CONFIG
from tests.unit.manager.build import node, task
from tests.unit.manager.fake_raft import FakeRaft
from tests.unit.manager.server.bank import CREATED, attempts, refs, with_request_id
from tests.unit.manager.workloads.images.resolving import Nodes

CONTROL = "skep.v1.Control/"
GUESS, OTHER_VALUE = "1234", "another canary"
TASK_ID = "bank-task"
RUN_ID = ServiceId("bank-run")
BANK = StackSpec(name="bank", services=(spec("bank_web", secrets=(FileReference(name="pin"),)),))
# Request fields that select what to read. Requests that need none are sent empty.
READ_FIELDS: dict[type[Struct], dict[str, Any]] = {
    ListRevisionsRequest: {"service": "bank_web"},
    ListServicesRequest: {"include_stacks": True},
    ListStackRevisionsRequest: {"stack": "bank"},
    ListTasksRequest: {"all": True},
    PlanTeardownRequest: {"stacks": ("bank",)},
    GetHistoryRequest: {"scope": HistoryScope.SERVICES},
    GetPermissionsRequest: {"service": "bank_web"},
    PlanStackRequest: {"deploy": DeployStackRequest(request_id="", spec=BANK)},
    GetTableRequest: {"command": "service.inspect", "refs": ("bank_web",)},
    WatchRequest: {"from_version": 0},
    CallBatch: {"calls": (Call(id=1, method="ListTasks", data=codec.encode(ListTasksRequest())),)},
}
LENT = (FileReference(name="vault_key"),)


class Manager:
    """The API of a leader with the deployer Anna and the stack "bank", which she cannot access."""

    def __init__(self, env: Env) -> None:
        self.env, self.store, self.nodes = env, Store(env), Nodes(env)
        self.denials: list[tuple[str, str]] = []
        FakeRaft(self.store)
        self.dispatcher, self.history = Dispatcher(self.nodes.query_image), HistoryInMemory()
        leader = LeaderClient(env, is_leader=True, dispatcher=cast(Any, self.dispatcher))
        served = serve_all(env, self.store, leader, self._record_denial, self.history)
        self.handlers, self.streams = served.calls, served.streams
        context = create_context(env, self.store, leader, CONFIG, served)
        self.gateway = DockerApiRouter(Context(**{**vars(context), "note": self._record_denial}))

    def _record_denial(self, method: str, subject: str, reason: str) -> None:
        self.denials.append((method.removeprefix(CONTROL), subject))

    async def create(self, *rows: Object) -> None:
        for row in rows:
            await self.store.update(partial(Transaction.create, row=row))

    async def fill(self, value: str) -> None:
        """Store `value` in every secret of the bank as an admin, then switch the caller to Anna."""
        act_as(Role.ADMIN, "root")
        description = replace(node().description, engines=(DOCKER,))
        await self.create(
            Cluster(id="c1", feature_level=FEATURE_LEVEL), ANNA, node("n1", description=description)
        )
        for name, request in secret_writes(value):
            await self.call(name, request)
        await self.call("CreateConfig", replace(CREATED["CreateConfig"], request_id="config"))
        await self.call("DeployStack", DeployStackRequest(request_id="deploy", spec=BANK))
        service = self.store.tables.named(Service, "bank_web")
        assert service is not None
        start = StartOneOffRequest(
            request_id="run", ref="bank_web", spec=OneOffSpec(command=("id",))
        )
        await self.call("StartOneOff", start)
        (run,) = (row for row in self.store.tables.all(Service) if row.one_off)
        await self.create(
            replace(run, id=RUN_ID, name=RUN_ID), replace(task("run-task"), service_id=RUN_ID)
        )
        running = task(TASK_ID, TaskState.RUNNING, node_id="n1")
        location = copy_on("n1", service.name, 1)
        await self.create(
            replace(running, service_id=service.id, service_name=service.name),
            Volume(
                id=VolumeId("v1"), name="bank_data", stack="bank", ledger=build_ledger(location)
            ),
        )
        await self.store.update(partial(quote_output, output=quote(value)))
        at_s = self.env.wall() // SECOND_NS
        self.history.stored.append(
            Annotation(at_s=at_s, kind=CRASH, text=quote(value), service=service.name)
        )
        self.dispatcher.canary = value
        self.nodes.queries.clear()
        act_as(Role.DEPLOYER, "anna")

    async def call(self, name: str, request: Struct) -> bytes:
        method = name if "/" in name else CONTROL + name
        if method in self.streams:
            return await read_stream(self.env, self.streams[method], request)
        return await self.handlers[method](codec.encode(request))

    async def respond(self, name: str, request: Struct) -> bytes | tuple[Code, str]:
        """Return the encoded response, or the error's code and message."""
        try:
            return await self.call(name, request)
        except CallError as error:
            return error.code, error.message
        except Rejected as error:
            return Code.INVALID_ARGUMENT, str(error)

    async def call_docker_api(
        self, method: str, path: str, body: object = None
    ) -> tuple[int, bytes]:
        data = b"" if body is None else json.dumps(body).encode()
        query = {"all": "1", "insertDefaults": "1", "since": "0", "stdout": "1", "path": "/"}
        response = await self.gateway.serve(
            Request(method, path, query if body is None else {}, data)
        )
        assert isinstance(response, Response)
        assert b"internal error; see the manager" not in response.body, (method, path)
        parts = [response.body]
        if response.chunks is not None:
            with contextlib.suppress(TimeoutError):
                while True:
                    parts.append(await self.env.clock.within(1.0, anext(response.chunks)))
        return response.status, b"".join(parts)


def act_as(role: Role, name: str) -> None:
    identity = Identity(cluster_id=ClusterId("c1"), role=role, name=name)
    current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=1 << 62))


def with_manager(body: Callable[[Manager], Awaitable[None]], value: str = GUESS) -> None:
    async def run(env: Env) -> None:
        manager = Manager(env)
        await manager.fill(value)
        await body(manager)

    in_simulation(run, (0,))


def secret_writes(value: str) -> Iterator[tuple[str, Any]]:
    """Yield the calls that store the bank's secrets. Calls with an "-again" ID change nothing."""
    pin = SecretSpec(name="pin", data=value.encode())
    key = replace(pin, name="bank_key")
    yield "CreateSecret", CreateSecretRequest(request_id="key", spec=key, stack="bank")
    for suffix in ("", "-again"):
        upload = CreateSecretRequest(request_id=f"pin{suffix}", spec=pin, stack="bank")
        yield "CreateSecret", replace(upload, versioned=True)
        login = {"name": "bank@r.io", "username": "bank", "password": value}
        yield "SetRegistry", SetRegistryRequest(request_id=f"login{suffix}", **login)


def every_call(role: Role) -> Iterator[tuple[str, Struct]]:
    """Yield a request about the bank for each method that the role may call.

    A new method fails here until `serve_all` serves it and `attempts` or `READ_FIELDS` has a valid
    request for it.
    """
    changes = attempts(TASK_ID, 0)
    changes["skep.v1.Users/RenewUser"] = RenewUserRequest(request_id="", public_key=b"")
    for method, roles in PERMISSIONS.items():
        if role not in roles or not method.startswith("skep."):
            continue
        kind = METHODS[method].request
        if method in changes:
            yield method, with_request_id(method.rpartition("/")[2], changes[method])
            if method.endswith("/AccessVolume"):
                # No controller runs here, so an export never reaches the node.
                measure = VolumeRequest(volume="bank_data", action=VolumeAction.MEASURE)
                yield method, ExecMessage(volume=measure)
        elif kind is GetRequest:
            known = {**refs(TASK_ID), "OneOff": RUN_ID}
            yield method, GetRequest(ref=known.get(method.partition("/Get")[2], "n1"))
        else:
            yield method, kind(**READ_FIELDS.get(kind, {}))


def lend(name: str = "vault_key", data: bytes = b"canary", **fields: Any) -> CreateSecretRequest:
    secret = SecretSpec(name=name, data=data)
    return CreateSecretRequest(request_id="lend", spec=secret, stack="vault", **fields)
