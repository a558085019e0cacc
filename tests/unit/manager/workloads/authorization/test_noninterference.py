"""A limited user gets the same responses from two clusters that differ in another stack's secrets.

In one cluster all of the user's guesses are right, and in the other they are wrong. The same
value is in the stack's logs and files, and in every status message that can quote a task's output.
"""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Any, cast

import pytest

from skep.api import codec
from skep.api.methods import METHODS
from skep.domain.base import (
    SECOND_NS,
    ClusterId,
    NodeId,
    RegistryId,
    ServiceId,
    Struct,
    VolumeId,
    replace,
)
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.messages.calls import Call, CallBatch
from skep.domain.messages.control import (
    CreateNetworkRequest,
    CreateServiceRequest,
    DeployStackRequest,
    GetRequest,
    ListRevisionsRequest,
    ListServicesRequest,
    ListStackRevisionsRequest,
    ListTasksRequest,
    RemoveRequest,
    UpdateServiceRequest,
    WatchRequest,
)
from skep.domain.messages.execution import ExecMessage, VolumeAction, VolumeRequest
from skep.domain.messages.files import CreateSecretRequest, SetRegistryRequest
from skep.domain.messages.history import Annotation, GetHistoryRequest, HistoryScope
from skep.domain.messages.oneoffs import OneOffSpec, StartOneOffRequest
from skep.domain.messages.planning import PlanStackRequest
from skep.domain.messages.tables import GetTableRequest
from skep.domain.rows.images import Image
from skep.domain.rows.objects import Cluster, Object, Registry, Service, Volume, VolumeLocation
from skep.domain.rows.restores import Restore, RestoreTarget
from skep.domain.rows.states import TaskState
from skep.domain.rows.users import GetPermissionsRequest, RenewUserRequest, User, UserRole
from skep.domain.spec.service import DOCKER, NetworkSpec, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import FileReference, SecretSpec
from skep.domain.tasktext import quote
from skep.errors import CallError, Code, Rejected
from skep.manager.api.control.features import FEATURES
from skep.manager.api.control.service import MUTATIONS, PLAN
from skep.manager.api.dockerapi.context import Context, create_context
from skep.manager.api.dockerapi.core.tasks import placeholder_id
from skep.manager.api.dockerapi.messages import Request, Response
from skep.manager.api.dockerapi.service import DockerApiRouter
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.timeseries.core.annotations import CRASH
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.identity.permissions import PERMISSIONS
from skep.manager.workloads.authorization.core.targets import TARGETS
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.api.control.deployers import ANNA, spec
from tests.unit.manager.api.control.whole_api import (
    Dispatcher,
    HistoryInMemory,
    quote_output,
    read_stream,
    serve_all,
)
from tests.unit.manager.api.dockerapi.test_service import CONFIG
from tests.unit.manager.build import node, task
from tests.unit.manager.fake_raft import FakeRaft
from tests.unit.manager.server.test_deployers import (
    BACKUP,
    CREATED,
    IMAGE,
    OPERATION,
    SERIES,
    attempts,
    refs,
    with_request_id,
)
from tests.unit.manager.workloads.images.test_digests import Nodes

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
    GetHistoryRequest: {"scope": HistoryScope.SERVICES},
    GetPermissionsRequest: {"service": "bank_web"},
    PlanStackRequest: {"deploy": DeployStackRequest(request_id="", spec=BANK)},
    GetTableRequest: {"command": "service.inspect", "refs": ("bank_web",)},
    WatchRequest: {"from_version": 0},
    CallBatch: {"calls": (Call(id=1, method="ListTasks", data=codec.encode(ListTasksRequest())),)},
}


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
        await self.create(Cluster(id="c1"), ANNA, node("n1", description=description))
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
        location = VolumeLocation(service_name=service.name, slot=1, node_id=NodeId("n1"))
        await self.create(
            replace(running, service_id=service.id, service_name=service.name),
            Volume(id=VolumeId("v1"), name="bank_data", stack="bank", locations=(location,)),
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


def guesses() -> Iterator[tuple[str, Struct]]:
    """Yield calls that contain a guess, with the admin's request IDs and with new IDs."""
    for name, request in secret_writes(GUESS):
        yield name, request
        yield name, replace(request, request_id=f"anna-{request.request_id}")
    secrets = (SecretSpec(name="pin", data=GUESS.encode()),)
    for stack in ("bank", "shop"):
        services = (replace(BANK.services[0], name=f"{stack}_web"),)
        for request_id in ("", "deploy"):
            stack_spec = StackSpec(name=stack, services=services)
            deploy = DeployStackRequest(request_id=request_id, spec=stack_spec)
            yield "PlanStack", PlanStackRequest(deploy=deploy, secrets=secrets)
    upload = CreateSecretRequest(request_id="own", spec=secrets[0], stack="shop", versioned=True)
    yield "CreateSecret", upload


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


def record_responses(value: str, user: User = ANNA) -> list[tuple[str, object]]:
    responses: list[tuple[str, object]] = []

    async def try_routes(manager: Manager, routes: Iterable[str]) -> None:
        names = ("bank_web", "bank_key", "bank_data", TASK_ID, placeholder_id(task(TASK_ID)))
        for route in routes:
            method, pattern = route.split()
            for path in dict.fromkeys(map(pattern.format, names)):
                responses.append((route, await manager.call_docker_api(method, path)))

    async def body(manager: Manager) -> None:
        await manager.store.update(lambda tx: tx.update(user))
        # Responses that are cached for an admin must not reach the user.
        act_as(Role.ADMIN, "root")
        await manager.create(IMAGE, replace(SERIES, error_detail=quote(value)), BACKUP)
        restore = Restore(target=RestoreTarget.NEW, parts=(), output=quote(value))
        await manager.create(replace(OPERATION, error=quote(value), restore=restore))
        network = NetworkSpec(name="bank_net", labels=((STACK_LABEL, "bank"),))
        await manager.call("CreateNetwork", CreateNetworkRequest(request_id="net", spec=network))
        await manager.call("Watch", WatchRequest(from_version=0))
        for path in ("/tasks", "/services"):
            await manager.call_docker_api("GET", path)
        act_as(user.role.certificate_role, user.id)
        # Reads come first, because the bank's own user succeeds in removing things.
        routes = list(manager.gateway._handlers)
        await try_routes(manager, (route for route in routes if route.startswith("GET")))
        calls = sorted(every_call(user.role.certificate_role), key=lambda call: call[0] in TARGETS)
        for name, request in (*calls, *guesses()):
            responses.append((name, await manager.respond(name, request)))
        await try_routes(manager, (route for route in routes if not route.startswith("GET")))
        update = {"Name": "bank_key", "Labels": {STACK_LABEL: "bank"}}
        update["Data"] = base64.b64encode(GUESS.encode()).decode()
        path = "/secrets/bank_key/update"
        responses.append((path, await manager.call_docker_api("POST", path, update)))

    with_manager(body, value)
    return responses


def find_differences(user: User) -> set[str]:
    """Return the calls that respond differently to the user in the two clusters."""
    right, wrong = record_responses(GUESS, user), record_responses(OTHER_VALUE, user)
    pairs = zip(right, wrong, strict=True)
    return {first[0].rpartition("v1.")[2] for first, second in pairs if first != second}


@pytest.mark.parametrize("role", [UserRole.DEPLOYER, UserRole.VIEWER])
def test_no_response_depends_on_secrets_of_another_stack(role: UserRole) -> None:
    assert find_differences(replace(ANNA, role=role)) == set()


def test_stack_owner_sees_the_differences() -> None:
    calls = "GetTask ListTasks GetService ListServices GetStack ListStacks ListStackRevisions"
    calls += " GetHistory Watch ReadLogs GetTable StreamCalls ListBackups"
    calls += " GetOperation"
    assert find_differences(replace(ANNA, stacks=("bank",))) >= {
        *(f"Control/{name}" for name in calls.split()),
        *(f"Execution/{name}" for name in ("Exec", "ObserveTask", "AccessVolume")),
        *("GET /tasks", "GET /tasks/{}", "GET /services", "GET /containers/{}/json"),
    }


def test_every_call_has_a_request_that_succeeds_or_is_denied() -> None:
    """An invalid request would get the same error regardless of what the call can reveal."""
    failed = {
        name.rpartition("/")[2]
        for name, response in record_responses(GUESS)
        if isinstance(response, tuple)
        and isinstance(response[0], Code)
        and response[0] is not Code.PERMISSION_DENIED
        and name.startswith("skep.")
    }
    # This cluster has no shared storage and no CA.
    assert failed == {"GetStorage", "RenewUser"}


def test_every_mutation_and_the_plan_name_their_targets() -> None:
    methods = {
        f"{service}/{change.__name__.title().replace('_', '')}"
        for service, changes in MUTATIONS.items()
        for change in changes
    }
    methods |= {
        method for method in FEATURES if "request_id" in METHODS[method].request.__struct_fields__
    }
    limited = {method for method in methods if any(role.is_limited for role in PERMISSIONS[method])}
    assert TARGETS.keys() == limited | {PLAN}


def test_denials_are_audited_and_missing_objects_are_not_found() -> None:
    async def body(manager: Manager) -> None:
        deploy = DeployStackRequest(request_id="same", spec=BANK)
        await manager.respond("PlanStack", PlanStackRequest(deploy=deploy))
        await manager.respond("DeployStack", deploy)
        await manager.call_docker_api("POST", "/secrets/bank_key/update", {})
        missing = await manager.respond("RemoveSecret", RemoveRequest(request_id="r", ref="none"))
        assert missing == (Code.NOT_FOUND, "secret 'none' not found")
        assert manager.denials == [
            ("PlanStack", "bank"),
            ("DeployStack", "bank"),
            ("CreateSecret", "bank_key"),
        ]

    with_manager(body)


def test_image_is_not_resolved_with_credentials_of_another_stack() -> None:
    async def body(manager: Manager) -> None:
        await manager.create(
            Registry(id=RegistryId("hub"), name="bank@docker.io", username="b", password=GUESS)
        )
        own = CreateServiceRequest(request_id="own", spec=spec("shop_web"), stack="shop")
        await manager.call("CreateService", own)
        assert [login for _, _, login in manager.nodes.queries] == [None]
        manager.nodes.queries.clear()
        bank_web = spec("bank_web")
        bank_web = replace(
            bank_web, task=replace(bank_web.task, run=replace(bank_web.task.run, image="private"))
        )
        labeled = replace(bank_web, name="shop_new", labels=((STACK_LABEL, "bank"),))
        deploy = DeployStackRequest(request_id="r", spec=BANK)
        update = UpdateServiceRequest(request_id="r", ref="shop_web", spec=bank_web)
        for name, request in (
            ("DeployStack", deploy),
            ("PlanStack", PlanStackRequest(deploy=deploy)),
            ("CreateService", replace(own, request_id="r", spec=labeled)),
            ("CreateService", replace(own, request_id="r", spec=bank_web)),
            ("UpdateService", update),
            ("UpdateService", replace(update, spec=labeled)),
        ):
            assert (await manager.respond(name, request))[0] is Code.PERMISSION_DENIED
        assert manager.nodes.queries == []

    with_manager(body)


def test_write_does_not_reveal_image_digest_of_another_stack() -> None:
    async def body(manager: Manager) -> None:
        right, wrong = (f"sha256:{digit * 64}" for digit in "01")
        await manager.create(Image(id=f"bank/web@{right}", name="bank/web", digest=right))

        async def probe(digest: str) -> list[object]:
            web = spec("shop_web")
            run = replace(web.task.run, image=f"skep.internal/bank/web@{digest}")
            web = replace(web, task=replace(web.task, run=run))
            creation = CreateServiceRequest(request_id="r", spec=web, stack="shop")
            removal = RemoveRequest(request_id="r", ref=f"bank/web@{digest[:9]}")
            return [
                await manager.respond("CreateService", creation),
                await manager.respond("RemoveImage", removal),
            ]

        assert await probe(right) == await probe(wrong)

    with_manager(body)


def test_only_author_can_retry_request_even_after_target_is_removed() -> None:
    async def body(manager: Manager) -> None:
        secret = SecretSpec(name="shop_key", data=b"x")
        upload = CreateSecretRequest(request_id="upload", spec=secret, stack="shop")
        await manager.call("CreateSecret", upload)
        removal = RemoveRequest(request_id="removal", ref="shop_key")
        first = await manager.call("RemoveSecret", removal)
        assert await manager.call("RemoveSecret", removal) == first
        await manager.create(replace(ANNA, id="bob"))
        act_as(Role.DEPLOYER, "bob")
        with pytest.raises(Rejected, match="a different request"):
            await manager.call("CreateSecret", upload)

    with_manager(body)
