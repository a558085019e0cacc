"""A hostile deployer that makes random calls, drawn from all API methods."""

from __future__ import annotations

from collections.abc import Callable

from skep.api import codec
from skep.api.methods import METHODS
from skep.domain.base import SECOND_NS, Struct, encode, replace
from skep.domain.identity import FORWARDED, Caller, Identity, Role
from skep.domain.messages import calls
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    UpdateServiceRequest,
)
from skep.domain.rows.objects import Secret, Service
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.users import FIRST_ADMIN, User, UserRole
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import NetworkSpec, ServiceSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.manager.database.store.core.tables import TABLES, Tables
from tests.sim.environment.identities import CLUSTER, FAR_NS
from tests.sim.environment.world import World
from tests.sim.hostile.messages import MessageSource, Source, send
from tests.sim.hostile.specs import SHARED_NAME, SpecSource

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
)
_MUTATIONS = tuple(
    m for m, types in METHODS.items() if "request_id" in types.request.__struct_fields__
)
_ADMIN = Caller(
    identity=Identity(cluster_id=CLUSTER, role=Role.ADMIN, name=FIRST_ADMIN),
    serial="0",
    expires_at_ns=FAR_NS,
)


class HostileDeployer:
    """Calls the managers at `addresses` as `USER`, and counts the results in the world's trace.

    `read_tables` returns the cluster state from which targets are chosen.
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
        self._specs = SpecSource(rng, self._list_secrets)
        self._method = ""
        sources: dict[str | type, Source] = {
            "request_id": self._env.ids.new_id,
            "ref": self._draw_reference,
            "task": lambda: self._draw_reference("task"),
            "service": lambda: self._draw_reference("service"),
            "volume": lambda: self._draw_reference("volume"),
            "stack": lambda: rng.choice(_STACKS),
            "revision": lambda: rng.randint(1, 4),
            str: lambda: rng.choice(_NAMES),
            ServiceSpec: self._draw_service,
            NetworkSpec: lambda: NetworkSpec(name=rng.choice(_NAMES), labels=self._draw_label()),
            DeployStackRequest: self._draw_deploy,
        }
        self._messages = MessageSource(rng, sources, malformed_rate=0.03)

    async def run(self, until: float) -> None:
        """Make calls until this virtual time."""
        rng, methods = self._rng, tuple(METHODS)
        while self._world.now() < until:
            await self._env.clock.sleep(rng.expovariate(1 / MEAN_PAUSE_S))
            (choices,) = rng.choices(((DEPLOY,), _MUTATIONS, methods), (3, 3, 4))
            await self._call(rng.choice(choices))

    async def _call(self, method: str) -> None:
        rng, self._method = self._rng, method
        request = self._draw_request(METHODS[method].request)
        route, message = method, request
        if rng.random() < 0.03:
            route = FORWARDED + method
        if rng.random() < 0.05:
            call = calls.Call(id=1, method=route, data=codec.encode(request), caller=encode(_ADMIN))
            route, message = calls.METHOD, calls.CallBatch(calls=(call,))
        result = await send(self._env, rng.choice(self._channels), route, message)
        trace = self._world.trace
        trace.note("hostile", f"{route} {result} {request!r:.300}")
        trace.faults[f"deployer {result}"] += 1
        if result == "OK" and route == DEPLOY and isinstance(request, DeployStackRequest):
            trace.faults["deployer rollback" if request.rollback else "deployer deploy"] += 1

    def _draw_request(self, kind: type[Struct]) -> Struct:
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
        table = table or next((name for name in TABLES if name in method), "service")
        rows = list(tables.all(TABLES[table]))
        if not rows or rng.random() < 0.1:
            return rng.choice(_NAMES)
        row = rng.choice(rows)
        return rng.choice((row.id, row.id[:4], getattr(row, "name", row.id)))

    def _list_secrets(self, stack: str) -> list[str]:
        return [row.name for row in self._read_tables().all(Secret) if row.stack == stack]
