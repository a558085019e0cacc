"""Only users who can change a stack can read, guess or copy its confidential values."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from skep.api import codec
from skep.domain.base import Struct, VolumeId, replace
from skep.domain.confidential import REDACTED, conceal, find_fields, get_marker
from skep.domain.identity import Role
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    GetRequest,
    ListServicesRequest,
    ServiceView,
    UpdateServiceRequest,
)
from skep.domain.messages.files import ConfigView, CreateConfigRequest, CreateVolumeRequest
from skep.domain.messages.oneoffs import OneOffSpec, StartOneOffRequest
from skep.domain.messages.planning import PlanStackRequest, PlanStackResponse
from skep.domain.options.docker import service_to_docker
from skep.domain.options.option import with_value
from skep.domain.rows.objects import Config, Service, Task, Volume
from skep.domain.rows.restores import Restore, RestoreTarget
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import HealthCheck, ServiceSpec, StackSpec
from skep.domain.spec.storage import ConfigSpec, Mount, MountKind
from skep.domain.tasktext import quote
from skep.errors import Code
from skep.explain import diff
from skep.manager.api.dockerapi.core.services import spec_index
from skep.manager.api.dockerapi.core.tasks import placeholder_id
from skep.manager.api.dockerapi.messages import Request, Response
from skep.manager.api.responses import Responses, cache_rows
from skep.manager.database.store.core.tables import TABLES
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core.locks import Locks
from skep.manager.workloads.authorization.core.redaction import Access
from skep.manager.workloads.authorization.core.targets import TARGETS
from tests.support.canaries import plant_everywhere
from tests.unit.manager.api.control.deployers import ANNA, spec
from tests.unit.manager.build import task
from tests.unit.manager.server.bank import OPERATION
from tests.unit.manager.workloads.authorization.outsider import (
    TASK_ID,
    Manager,
    act_as,
    every_call,
    with_manager,
)

CANARY = "canary-1"
VIEWER = User(id="vera", role=UserRole.VIEWER)
CIFS = (("device", "//nas/share"), ("o", f"password={CANARY}"), ("type", "cifs"))
DB = spec(
    "shop_db",
    command=("serve",),
    args=("--password", CANARY),
    env=(("EMPTY", ""), ("PASSWORD", CANARY)),
    health=HealthCheck(test=("HTTP", f"http://localhost:80/?token={CANARY}")),
    post_start=(Hook(command=("first", CANARY)), Hook(command=("second", CANARY))),
    mounts=(Mount(kind=MountKind.VOLUME, source="shop_nas", target="/nas", driver_options=CIFS),),
)
SHOP = StackSpec(name="shop", services=(DB,))
RUN = "task.run."


async def call_docker(manager: Manager, route: str, body: object = None, **query: str) -> Response:
    data = b"" if body is None else json.dumps(body).encode()
    method, path = route.split()
    response = await manager.gateway.serve(Request(method, path, query, data))
    assert isinstance(response, Response)
    return response


def get_service(manager: Manager, name: str) -> Service:
    service = manager.store.tables.named(Service, name)
    assert service is not None
    return service


# ------------------------------------------------------------------------------------- reading


def plant_in_all_rows(tx: Transaction, canary: str) -> None:
    for kind in TABLES.values():
        for row in list(tx.all(kind)) if find_fields(kind, get_marker) else ():
            tx.update(plant_everywhere(row, canary))
    for row in list(tx.all(Task)):
        error = quote(f'executable "{canary}" not found', "executable not found")
        tx.update(replace(row, status=replace(row.status, error=error)))


async def read_everything(manager: Manager, role: Role) -> dict[str, object]:
    reads = (call for call in every_call(role) if call[0] not in TARGETS)
    responses: dict[str, object] = {
        name.rpartition("/")[2]: await manager.respond(name, request) for name, request in reads
    }
    config = next(iter(manager.store.tables.all(Config))).name
    for route in (route for route in manager.gateway._handlers if route.startswith("GET")):
        names = ("bank_web", "bank_data", config, TASK_ID, placeholder_id(task(TASK_ID)))
        for path in dict.fromkeys(map(route.split()[1].format, names)):
            responses[path] = await manager.call_docker_api("GET", path)
    for kind in ("services", "tasks"):
        guess = json.dumps({"label": [f"skep.backup.before={CANARY}"]})
        responses[f"{kind} filter"] = await call_docker(manager, f"GET /{kind}", filters=guess)
    responses["cached service"] = await call_docker(manager, "GET /services/bank_web")
    return responses


def record_reads(user: User, canary: str) -> dict[str, object]:
    responses: dict[str, object] = {}

    async def body(manager: Manager) -> None:
        restore = Restore(target=RestoreTarget.NEW, parts=())
        await manager.create(user, replace(OPERATION, restore=restore))
        await manager.store.update(partial(plant_in_all_rows, canary=canary))
        # An admin fills the caches first.
        act_as(Role.ADMIN, "root")
        for path in ("/services", "/tasks", "/volumes", "/configs"):
            await manager.call_docker_api("GET", path)
        await manager.call("ListServices", ListServicesRequest())
        act_as(user.role.certificate_role, user.id)
        responses.update(await read_everything(manager, Role.VIEWER))

    with_manager(body)
    return responses


def find_differences(user: User) -> set[str]:
    first, second = record_reads(user, CANARY), record_reads(user, "another, longer canary")
    return {name for name in first if first[name] != second[name]}


@pytest.mark.slow
@pytest.mark.parametrize(
    "user",
    [VIEWER, replace(VIEWER, stacks=("bank",)), replace(ANNA, id="bob")],
    ids=("viewer", "viewer of the stack", "deployer of another stack"),
)
def test_no_read_depends_on_a_confidential_value(user: User) -> None:
    assert find_differences(user) == set()


def test_the_same_reads_show_the_values_to_a_deployer_of_the_stack(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The canaries are also in admin-only options.
    monkeypatch.setattr(Locks, "find_stack", lambda *_: "")
    calls = "GetTask GetService ListServices ListRevisions GetStack ListStacks ListStackRevisions"
    calls += (
        " GetVolume ListVolumes GetOneOff ListOneOffs GetOperation Watch GetTable /services /tasks"
    )
    calls += " /services/bank_web /volumes /volumes/bank_data /system/df"
    assert find_differences(replace(ANNA, id="bob", stacks=("bank",))) >= set(calls.split())


def with_shop(body: Callable[[Manager, ServiceSpec], Any]) -> None:
    """Call `body` as an admin, with the spec of the shop's database as a viewer has read it."""

    async def run(manager: Manager) -> None:
        await manager.create(VIEWER, replace(ANNA, id="bob", stacks=("bank",)))
        act_as(Role.ADMIN, "root")
        await manager.call("DeployStack", DeployStackRequest(request_id="shop", spec=SHOP))
        act_as(Role.VIEWER, VIEWER.id)
        data = await manager.call("GetService", GetRequest(ref=DB.name))
        act_as(Role.ADMIN, "root")
        await body(manager, codec.decode(ServiceView, data).service.spec)

    with_manager(run)


def test_viewers_see_which_settings_exist() -> None:
    async def body(manager: Manager, shown: ServiceSpec) -> None:
        run = shown.task.run
        assert run.env == (("EMPTY", REDACTED), ("PASSWORD", REDACTED))
        assert (run.command, run.args) == ((REDACTED,), (REDACTED,))
        assert run.health == HealthCheck(test=("HTTP", REDACTED))
        assert (diff.list_caveats([shown]), diff.list_caveats([DB])) == ([diff.HIDDEN_VALUES], [])
        assert (run.image, shown.labels) == (DB.task.run.image, DB.labels)

    with_shop(body)


def test_a_spec_does_not_reveal_options_that_it_inherits_from_a_foreign_volume() -> None:
    async def body(manager: Manager) -> None:
        await manager.create(Volume(id=VolumeId("nas"), name="nas", driver_options=CIFS))
        mount = Mount(kind=MountKind.VOLUME, source="nas", target="/nas")
        web = spec("shop_web", env=(("OWN", "own value"),), mounts=(mount,))
        stack = StackSpec(name="shop", services=(web,), external_volumes=("nas",))
        act_as(Role.ADMIN, "root")
        await manager.call("DeployStack", DeployStackRequest(request_id="shop", spec=stack))
        service = get_service(manager, web.name)
        assert service.spec.task.run.mounts[0].driver_options == CIFS
        # The stack is no longer locked, but its history still has the options.
        plain = with_value(service.spec, "task.run.mounts", ())
        await manager.store.update(lambda tx: tx.update(replace(service, spec=plain)))
        await manager.create(replace(task("shop-task"), service_id=service.id))
        act_as(Role.DEPLOYER, "anna")
        responses = await read_everything(manager, Role.VIEWER)
        assert [name for name, data in responses.items() if CANARY in repr(data)] == []
        assert "own value" in repr(responses["/tasks"])

    with_manager(body)


def test_a_docker_update_does_not_confirm_a_guessed_spec() -> None:
    async def body(manager: Manager, shown: ServiceSpec) -> None:
        service = get_service(manager, DB.name)
        version = str(spec_index(manager.store.tables, service))
        right = json.loads((await call_docker(manager, f"GET /services/{DB.name}")).body)["Spec"]
        # The first update records the defaults that the client has sent.
        await call_docker(manager, f"POST /services/{DB.name}/update", right, version=version)
        version = str(spec_index(manager.store.tables, get_service(manager, DB.name)))
        act_as(Role.DEPLOYER, "bob")
        for guess in (right, service_to_docker(shown)):
            route = f"POST /services/{DB.name}/update"
            assert (await call_docker(manager, route, guess, version=version)).status == 403

    with_shop(body)


def test_a_handler_that_encodes_its_own_response_is_redacted_too() -> None:
    async def body(manager: Manager, shown: ServiceSpec) -> None:
        async def handle(request: bytes) -> bytes:
            return codec.encode(ServiceView(service=get_service(manager, DB.name)))

        method = "skep.v1.Control/GetService"
        guarded = Responses(manager.env, manager.store).guard({method: handle})[method]
        act_as(Role.VIEWER, VIEWER.id)
        assert codec.decode(ServiceView, await guarded(b"")).service.spec == shown

    with_shop(body)


def test_a_redacted_row_is_cached_until_it_changes() -> None:
    async def body(manager: Manager, shown: ServiceSpec) -> None:
        cache, tables = cache_rows(manager.store), manager.store.tables
        service = get_service(manager, DB.name)
        first = cache.redact(tables, service, Access.LOGS)
        assert cache.redact(tables, service, Access.LOGS) is first
        await manager.store.update(lambda tx: tx.update(replace(service, is_stopped=True)))
        assert not cache._entries
        assert cache.redact(tables, get_service(manager, DB.name), Access.LOGS).is_stopped

    with_shop(body)


# -------------------------------------------------------------------------------- writing back


def update(changed: ServiceSpec) -> UpdateServiceRequest:
    return UpdateServiceRequest(request_id="update", ref=changed.name, spec=changed)


def deploy(stack: str, *services: ServiceSpec) -> DeployStackRequest:
    return DeployStackRequest(request_id="again", spec=StackSpec(name=stack, services=services))


def add_variable(service: ServiceSpec) -> ServiceSpec:
    return with_value(service, f"{RUN}env", (*service.task.run.env, ("TZ", "UTC")))


@pytest.mark.parametrize("api", ["UpdateService", "DeployStack", "Docker"])
def test_writing_back_a_redacted_spec_keeps_the_values(api: str) -> None:
    async def body(manager: Manager, shown: ServiceSpec) -> None:
        before, changed = get_service(manager, DB.name), add_variable(shown)
        if api == "Docker":
            version = str(spec_index(manager.store.tables, before))
            route, sent = f"POST /services/{DB.name}/update", service_to_docker(changed)
            assert (await call_docker(manager, route, sent, version=version)).status == 200
        else:
            request = update(changed) if api == "UpdateService" else deploy("shop", changed)
            assert await manager.call(api, request) == await manager.call(api, request)
        assert get_service(manager, DB.name).spec.task == add_variable(before.spec).task
        rows = (row for kind in TABLES.values() for row in manager.store.tables.all(kind))
        assert not [row for row in rows if REDACTED.encode() in codec.encode(row)]

    with_shop(body)


def test_the_plan_for_a_redacted_spec_has_no_changes() -> None:
    async def body(manager: Manager, shown: ServiceSpec) -> None:
        data = await manager.call("PlanStack", PlanStackRequest(deploy=deploy("shop", shown)))
        assert not codec.decode(PlanStackResponse, data).is_changed

    with_shop(body)


def list_ambiguous_requests(shown: ServiceSpec) -> list[tuple[str, Struct, str]]:
    """Return requests with a placeholder that has no stored value, each with its field."""
    run, copy = shown.task.run, replace(shown, name="shop_copy")
    moved = (replace(run.mounts[0], source="shop_mine"),)
    options = (("device", "//elsewhere/share"), ("o", REDACTED), ("type", "cifs"))
    redirected = (replace(run.mounts[0], driver_options=options),)
    edits = {
        "env.COPY": ("env", (("COPY", REDACTED),)),
        "env.PASSWORD": ("env", (("PASSWORD", f"{REDACTED}!"),)),
        "args": ("args", (REDACTED, "--verbose")),
        "health.test": ("health.test", ("CMD-SHELL", REDACTED)),
        "mounts[0].driver_options.device": ("mounts", moved),
        "mounts[0].driver_options.o": ("mounts", redirected),
        # Either hook could be the one that remains.
        "post_start[0].command": ("post_start", run.post_start[:1]),
        "pre_stop[0].command": ("pre_stop", run.post_start),
    }
    config = ConfigSpec(name="shop_conf", data=f"{REDACTED}\n".encode())
    one_off = OneOffSpec(env=(("PASSWORD", REDACTED),))
    volume = CreateVolumeRequest(request_id="r", name="shop_v", driver_options=(("o", REDACTED),))
    return [
        *(
            ("UpdateService", update(with_value(shown, RUN + path, value)), f"spec.{RUN}{field}")
            for field, (path, value) in edits.items()
        ),
        ("CreateService", CreateServiceRequest(request_id="r", spec=copy), f"spec.{RUN}command"),
        ("DeployStack", deploy("shop", copy), f"spec.services[0].{RUN}command"),
        ("DeployStack", deploy("other", shown), f"spec.services[0].{RUN}command"),
        ("CreateConfig", CreateConfigRequest(request_id="r", spec=config), "spec.data"),
        ("CreateVolume", volume, "driver_options.o"),
        (
            "StartOneOff",
            StartOneOffRequest(request_id="r", ref=DB.name, spec=one_off),
            "spec.env.PASSWORD",
        ),
    ]


def test_a_placeholder_without_exactly_one_stored_value_is_rejected() -> None:
    async def body(manager: Manager, shown: ServiceSpec) -> None:
        version = manager.store.version
        for name, request, field in list_ambiguous_requests(shown):
            code, message = await manager.respond(name, request)
            assert code is Code.INVALID_ARGUMENT, (name, field)
            assert str(message).startswith(f"{field}: {REDACTED} is a placeholder")
        assert manager.store.version == version

    with_shop(body)


def test_a_deploy_is_rejected_if_the_stack_and_its_service_have_different_values() -> None:
    async def body(manager: Manager, shown: ServiceSpec) -> None:
        service = get_service(manager, DB.name)
        rotated = with_value(service.spec, f"{RUN}args", ("--password", "rotated"))
        await manager.store.update(lambda tx: tx.update(replace(service, spec=rotated)))
        stack = manager.store.tables.named(Stack, "shop")
        assert stack is not None
        request = DeployStackRequest(request_id="r", spec=conceal(stack.spec))
        assert "is ambiguous" in str((await manager.respond("DeployStack", request))[1])

    with_shop(body)


def test_a_deployer_cannot_copy_the_values_of_another_stack() -> None:
    async def body(manager: Manager, shown: ServiceSpec) -> None:
        act_as(Role.DEPLOYER, "bob")
        for name, request, code in (
            ("UpdateService", update(shown), Code.PERMISSION_DENIED),
            ("UpdateService", replace(update(shown), ref="bank_web"), Code.PERMISSION_DENIED),
            ("DeployStack", deploy("bank", shown), Code.INVALID_ARGUMENT),
            ("PlanStack", PlanStackRequest(deploy=deploy("bank", shown)), Code.INVALID_ARGUMENT),
        ):
            assert (await manager.respond(name, request))[0] is code

    with_shop(body)


def test_a_config_may_mention_the_placeholder() -> None:
    async def body(manager: Manager, shown: ServiceSpec) -> None:
        config = ConfigSpec(name="notes", data=f"Viewers see {REDACTED}.".encode())
        await manager.call("CreateConfig", CreateConfigRequest(request_id="r", spec=config))
        act_as(Role.VIEWER, VIEWER.id)
        data = await manager.call("GetConfig", GetRequest(ref="notes"))
        assert codec.decode(ConfigView, data).config.spec.data == REDACTED.encode()

    with_shop(body)
