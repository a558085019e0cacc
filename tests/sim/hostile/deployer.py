"""A hostile deployer that makes random calls, drawn from all API methods and all of their fields.

It chooses its targets from the database, but never sends a canary that it has read there.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

from skep.api import codec
from skep.api.methods import METHODS
from skep.domain.base import SECOND_NS, Struct, encode, replace
from skep.domain.identity import FORWARDED, Caller, Identity, Role
from skep.domain.messages import calls
from skep.domain.messages.catalog import RunBackupRequest
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    ServiceView,
    UpdateServiceRequest,
)
from skep.domain.messages.execution import ExecMessage, ExecRequest, TaskJob, VolumeRequest
from skep.domain.messages.restores import RestoreBackupRequest
from skep.domain.options.option import with_value
from skep.domain.rows.backups import BackupSeries
from skep.domain.rows.objects import Secret, Service
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.users import FIRST_ADMIN, User, UserRole
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import NetworkSpec, ServiceSpec, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.manager.database.store.core.tables import TABLES, Tables
from skep.manager.orchestration.identity.permissions import PERMISSIONS
from tests.sim.checkers.leaks import remove_canaries
from tests.sim.environment.identities import CLUSTER, FAR_NS
from tests.sim.environment.world import World
from tests.sim.hostile.messages import MessageSource, Outcome, Source, send
from tests.sim.hostile.schema import Mutator, iter_set_fields
from tests.sim.hostile.specs import (
    FOREIGN_VOLUMES,
    REFERENCES,
    SHARED_NAME,
    SpecSource,
    build_service,
)

USER = User(
    id="mallory", role=UserRole.DEPLOYER, stacks=("shop*", "bank-pr-*"), ports="8000-8999,51820"
)
DEPLOY = "skep.v1.Control/DeployStack"
MEAN_PAUSE_S = 0.1

_OWN_STACKS = ("shop", "shop", "shop2", "shop-ops", "shop-pr-1", "bank-pr-1")
_STACKS = (*_OWN_STACKS, "bank", "bank", "")
_NAMES = (
    *("shop_key", "shop_key", "shop2_net", "shop_db_data", "shop*@registry.test", SHARED_NAME),
    *("bank_key", "bank_data", "bank_new", "bank*@registry.test", "registry.test", USER.id),
    *FOREIGN_VOLUMES,
)
_PATHS = (".", ".", ".", "data")
PERMITTED = tuple(method for method in METHODS if Role.DEPLOYER in PERMISSIONS.get(method, ()))
"""The methods that deployers may call."""
_MUTATIONS = tuple(
    m for m, types in METHODS.items() if "request_id" in types.request.__struct_fields__
)
_FIRST_FRAMES: dict[str, tuple[str, Any]] = {
    "Exec": ("request", ExecRequest),
    "AccessVolume": ("volume", VolumeRequest),
    **dict.fromkeys(("ObserveTask", "Copy", "AttachRun", "Forward"), ("job", TaskJob)),
}
_READS_DATA = tuple(
    method
    for method in PERMITTED
    if method.endswith(("/Exec", "/AccessVolume", "/StartOneOff", "/RunBackup", "/RestoreBackup"))
)
_ADMIN = Caller(
    identity=Identity(cluster_id=CLUSTER, role=Role.ADMIN, name=FIRST_ADMIN),
    serial="0",
    expires_at_ns=FAR_NS,
)


class HostileDeployer:
    """Calls the managers at `addresses` as `USER`, and counts the results in the world's trace.

    `read_tables` returns the cluster state from which targets are chosen.

    Attributes:
        on_response: Called with the method, and with each response and error.
    """

    def __init__(
        self, world: World, addresses: list[str], read_tables: Callable[[], Tables]
    ) -> None:
        self._world = world
        self._rng = rng = world.rng("hostile deployer")
        self._read_tables = read_tables
        identity = world.network.identity(USER.id)
        identity.identity = replace(identity.identity, role=Role.DEPLOYER, name=USER.id)
        self._env = world.node(USER.id).boot()
        self._channels = [self._env.transport.channel(address) for address in addresses]
        self.on_response: Callable[[str, bytes], None] = lambda *_: None
        self._accepted: dict[str, Struct] = {}
        self._numbers = itertools.count()
        self._redacted: list[ServiceSpec] = []
        self._method = ""
        sources: dict[str | type, Source] = {
            "request_id": self._env.ids.new_id,
            "ref": self._draw_reference,
            "task": lambda: self._draw_reference("task"),
            "service": lambda: self._draw_reference("service"),
            "volume": lambda: self._draw_reference("volume"),
            "backup": lambda: self._draw_reference("backup"),
            "id": lambda: self._draw_reference(rng.choice(("secret", "config"))),
            "path": lambda: rng.choice(_PATHS),
            "root": lambda: rng.choice(_PATHS),
            "stack": lambda: rng.choice(_STACKS),
            "revision": lambda: rng.randint(1, 4),
            str: lambda: rng.choice(_NAMES),
            ServiceSpec: self._draw_service,
            NetworkSpec: lambda: NetworkSpec(name=rng.choice(_NAMES), labels=self._draw_label()),
            DeployStackRequest: self._draw_deploy,
        }
        self._messages = MessageSource(rng, sources, malformed_rate=0.03)
        self._mutator = Mutator(rng, self._messages)
        self._specs = SpecSource(rng, self._list_secrets)

    @property
    def sent_fields(self) -> set[str]:
        """The fields that have been set in a request to a permitted method, as `Type.field`."""
        return self._mutator.sent

    async def run(self, until: float) -> None:
        """Make calls until this virtual time."""
        rng = self._rng
        while self._world.now() < until:
            await self._env.clock.sleep(rng.expovariate(1 / MEAN_PAUSE_S))
            (choices,) = rng.choices(((DEPLOY,), _MUTATIONS, tuple(METHODS)), (3, 3, 4))
            method = self._method = rng.choice(choices)
            await self._call(method, self._draw_request(METHODS[method].request))

    async def explore(self, until: float) -> None:
        """Until this virtual time, send requests that differ in one field from valid requests."""
        rng = self._rng
        while self._world.now() < until:
            await self._env.clock.sleep(rng.expovariate(1 / MEAN_PAUSE_S))
            unsent = [m for m in PERMITTED if self._mutator.has_unsent_fields(METHODS[m].request)]
            (choices,) = rng.choices((unsent or PERMITTED, PERMITTED, _READS_DATA), (2, 2, 2))
            method = self._method = rng.choice(choices)
            request = self._accepted.get(method) if rng.random() < 0.5 else None
            request = request or self._draw_request(METHODS[method].request)
            if choices is not _READS_DATA or rng.random() < 0.5:
                request = self._mutator.mutate(request)
            await self._call(method, request)

    async def trespass(self, until: float) -> None:
        """Until this virtual time, deploy each reference to another's object with each field."""
        while True:
            attacks = [
                (path, variant)
                for path, reference in REFERENCES
                for variant in self._mutator.list_variants(reference)
            ]
            for path, reference in self._rng.sample(attacks, len(attacks)):
                await self._env.clock.sleep(self._rng.expovariate(1 / MEAN_PAUSE_S))
                if self._world.now() >= until:
                    return
                await self._deploy(with_value(build_service(""), path, (reference,)))
                if self._redacted:
                    await self._deploy(self._redacted.pop())

    async def _deploy(self, spec: ServiceSpec) -> None:
        """Deploy a service in a new stack."""
        name = f"shop-{next(self._numbers)}"
        mounts = spec.task.run.mounts if self._rng.random() < 0.3 else ()
        stack = StackSpec(
            name=name,
            services=(replace(spec, name=f"{name}_web", labels=()),),
            external_volumes=tuple(mount.source for mount in mounts),
        )
        await self._call(DEPLOY, DeployStackRequest(request_id="", spec=stack))

    async def _call(self, method: str, request: Struct) -> None:
        rng = self._rng
        if "request_id" in request.__struct_fields__ and rng.random() < 0.98:
            request = replace(request, request_id=self._env.ids.new_id())
        route, message = method, request
        if rng.random() < 0.03:
            route = FORWARDED + method
        if rng.random() < 0.05:
            call = calls.Call(id=1, method=route, data=codec.encode(request), caller=encode(_ADMIN))
            route, message = calls.METHOD, calls.CallBatch(calls=(call,))
        frame = remove_canaries(codec.encode(message))
        outcome = await send(self._env, rng.choice(self._channels), route, frame)
        if route == method and method in PERMITTED:
            self._learn(method, request, outcome)
        for data in (*outcome.responses, outcome.error.encode()):
            self.on_response(method, data)
        trace, result = self._world.trace, outcome.code
        trace.note("hostile", f"{route} {result} {request!r:.300}")
        trace.faults[f"deployer {result}"] += 1
        if result == "OK" and route == DEPLOY and isinstance(request, DeployStackRequest):
            trace.faults["deployer rollback" if request.rollback else "deployer deploy"] += 1

    def _learn(self, method: str, request: Struct, outcome: Outcome) -> None:
        self._mutator.sent.update(iter_set_fields(request))
        if outcome.code == "OK":
            self._accepted[method] = request
            if method.endswith("/GetService"):
                self._redacted.append(codec.decode(ServiceView, outcome.responses[0]).service.spec)

    def _draw_request(self, kind: type[Struct]) -> Struct:
        if kind is ExecMessage and (field := _FIRST_FRAMES.get(self._method.rpartition("/")[2])):
            return ExecMessage(**{field[0]: self._messages.draw(field[1])})
        if kind is RunBackupRequest:
            table = self._rng.choice(("volume", "service", "stack"))
            return RunBackupRequest(request_id="", ref=self._draw_reference(table))
        if kind is RestoreBackupRequest:
            names = [row.volume for row in self._read_tables().all(BackupSeries)] or _NAMES
            restore = RestoreBackupRequest(request_id="", volume=self._rng.choice(names))
            copy = replace(restore, to=f"shop_copy{next(self._numbers)}")
            return self._rng.choice((restore, copy, replace(restore, verify=True, check="check")))
        if kind is DeployStackRequest:
            return self._draw_deploy()
        request = self._messages.draw(kind)
        if not isinstance(request, CreateServiceRequest | UpdateServiceRequest):
            return request
        if self._rng.random() < 0.2:
            return request
        # Fields that are consistent with the spec pass validation.
        request = replace(request, stack=self._rng.choice(("", request.spec.name.split("_")[0])))
        if isinstance(request, UpdateServiceRequest):
            return replace(request, ref=request.spec.name, version=None)
        return request

    def _draw_deploy(self) -> DeployStackRequest:
        rng, tables = self._rng, self._read_tables()
        # Give most releases time to complete or fail.
        busy = {row.name for row in tables.all(Stack) if row.update and row.update.state.is_active}
        idle = [name for name in _OWN_STACKS if name not in busy]
        name = rng.choice(idle if idle and rng.random() < 0.9 else (*_OWN_STACKS, "bank"))
        stack, is_rollback = tables.named(Stack, name), rng.random() < 0.25
        current = None if stack is None else stack.spec
        spec = self._specs.draw_stack(name, current, is_rollback=is_rollback)
        stored = [row.spec for row in tables.all(StackRevision) if row.spec.name == name]
        if stored and rng.random() < 0.15:
            spec = rng.choice(stored)
        request = DeployStackRequest(
            accept_new_storage=True,
            request_id=self._env.ids.new_id(),
            spec=spec,
            prune=rng.random() < 0.7,
            keep_on_failure=rng.random() < 0.05,
            rollback=is_rollback,
        )
        production, _, number = name.partition("-pr-")
        if not number:
            return request
        allow = rng.choice(((), (), ("all",), ("secret:bank_offered",)))
        preview = PreviewSpec(stack=production, name=f"pr-{number}", allow=allow)
        return replace(request, preview=preview, lifetime_ns=rng.randint(1, 4) * SECOND_NS)

    def _draw_service(self) -> ServiceSpec:
        """Return a new spec, or a modified spec of a service in any stack."""
        rng, services = self._rng, list(self._read_tables().all(Service))
        if services and "Update" in self._method:
            spec = rng.choice(services).spec
            changes = (replace(spec, replicas=rng.randint(0, 2)), self._specs.spoil(spec))
            spec = rng.choice((spec, *changes))
        else:
            stack = rng.choice(_STACKS)
            spec = self._specs.draw_service(stack, rng.choice((f"{stack}_web", SHARED_NAME)))
            spec = replace(spec, labels=self._draw_label())
        return self._specs.attack(spec) if rng.random() < 0.4 else spec

    def _draw_label(self) -> tuple[tuple[str, str], ...]:
        return ((STACK_LABEL, self._rng.choice(_STACKS)),)

    def _draw_reference(self, table: str = "") -> str:
        """Return the name or ID of a row, usually of the kind that the method is named after."""
        rng, tables = self._rng, self._read_tables()
        method = self._method.rpartition("/")[2].lower()
        if not table and rng.random() < 0.7:
            table = next((name for name in TABLES if name in method), "")
        table = table or rng.choice(("service", "service", "volume"))
        rows = list(tables.all(TABLES[table]))
        if not rows or rng.random() < 0.1:
            return rng.choice(_NAMES)
        row = rng.choice(rows)
        return rng.choice((row.id, row.id[:4], getattr(row, "name", row.id)))

    def _list_secrets(self, stack: str) -> list[str]:
        return [row.name for row in self._read_tables().all(Secret) if row.stack == stack]
