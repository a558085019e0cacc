"""The operator's configs, secrets, registry logins and volumes, and the checks of them at the
end."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterable
from random import Random
from typing import Any

from skep.client.calls import Caller
from skep.client.errors import NotFound, Refused
from skep.domain.base import replace
from skep.domain.messages.control import (
    ListNodesRequest,
    ListNodesResponse,
    RemoveRequest,
    RemoveResponse,
)
from skep.domain.messages.files import (
    ConfigView,
    CreateConfigRequest,
    CreateSecretRequest,
    ListVolumesRequest,
    ListVolumesResponse,
    RegistryView,
    SecretView,
    SetRegistryRequest,
)
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Config, Registry, Secret, Volume
from skep.domain.spec.service import DOCKER, Placement, RunSpec, ServiceSpec
from skep.domain.spec.storage import ConfigSpec, FileReference, Mount, MountKind, SecretSpec
from skep.manager.store.core.tables import Tables
from tests.sim.cluster.operator_services import has_host_port
from tests.sim.environment.world import World

# The share of worlds whose operator uses any of these.
USED = 0.5
# Few, so that a name is reused with another content.
CONFIGS = ("c1", "c2")
SECRETS = ("s1", "s2")
REGISTRIES = ("r1.example.com", "r2.example.com")
# Shared by all tasks that mount it, except the last one, of which each slot has its own.
VOLUMES = ("v1", "v2", "own-{{.Task.Slot}}")
# In everything that must never be on a worker's disk.
SECRECY = b"for your eyes only"
# Where services find the files of their stack.
STACK_CONFIG, STACK_SECRET = "/from/stack/config", "/from/stack/secret"

Insist = Callable[[Caller, str, Any, Any], Awaitable[Any]]


def is_drawn(world: World) -> bool:
    """Whether this world has configs, secrets, logins and volumes."""
    return world.rng("storage").random() < USED


class Storage:
    """The acknowledged objects: configs and secrets (by name, as services use them) and registries.
    `is_used` says whether this world has any of it."""

    def __init__(self, rng: Random, insist: Insist) -> None:
        self.is_used = False
        self.configs: dict[str, FileReference] = {}
        self.secrets: dict[str, FileReference] = {}
        self.registries: set[str] = set()
        self._rng = rng
        self._insist = insist
        self._removed: set[str] = set()
        self._serial = 0

    # -------------------------------------------------------------------------- intentions

    def is_due(self, specs: Iterable[ServiceSpec]) -> bool:
        """Whether the next action concerns storage. It often does if there are objects that none
        of these specs, those of all services, uses any more."""
        return self.is_used and self._rng.random() < (0.4 if self._idle(specs) else 0.2)

    def is_deploy_due(self) -> bool:
        """Whether the next action is to deploy a stack, whose files may have changed."""
        return self.is_used and self._rng.random() < 0.1

    async def act(self, caller: Caller, specs: Iterable[ServiceSpec]) -> None:
        """Create, change or remove something; objects in use are refused, and stay. `specs` are
        those of all services now."""
        draw = self._rng.random()
        if draw < 0.5:
            await self._toggle_file(caller, specs)
        elif draw < 0.62:
            await self._set_registry(caller, self._rng.choice(REGISTRIES))
        elif draw < 0.67 and self.registries:
            await self._remove_registry(caller, self._rng.choice(sorted(self.registries)))
        elif draw < 0.75:
            await self._try_to_remove(caller, "RemoveVolume", self._rng.choice(VOLUMES[:2]))
        else:
            await self._give_up_node(caller)

    async def empty(self, caller: Caller) -> None:
        """Remove all of it when no service is left; nothing may be refused."""
        if not self.is_used:
            return
        request = ListVolumesRequest()
        listed = await self._insist(caller, "ListVolumes", request, ListVolumesResponse)
        for method, names in (
            ("RemoveConfig", sorted(self.configs)),
            ("RemoveSecret", sorted(self.secrets)),
            ("RemoveRegistry", sorted(self.registries)),
            ("RemoveVolume", [view.volume.name for view in listed.volumes]),
        ):
            for name in names:
                await self._remove(caller, method, name)
        self.configs, self.secrets, self.registries = {}, {}, set()

    async def _give_up_node(self, caller: Caller) -> None:
        """Remove a node that is down, and so the contents of its volumes. It may return."""
        listed = await self._insist(caller, "ListNodes", ListNodesRequest(), ListNodesResponse)
        down = [node.name for node in listed.nodes if node.state is NodeState.DOWN]
        if down:
            await self._try_to_remove(caller, "RemoveNode", self._rng.choice(down))

    async def _toggle_file(self, caller: Caller, specs: Iterable[ServiceSpec]) -> None:
        """Create a config or secret, or remove the one with this name."""
        name = self._rng.choice((*CONFIGS, *SECRETS))
        idle = self._idle(specs)
        if idle and self._rng.random() < 0.7:
            # People clean up without thinking of tasks that have yet to be replaced.
            name = self._rng.choice(idle)
        is_secret = name in SECRETS
        mine = self.secrets if is_secret else self.configs
        if name not in mine:
            mine[name] = await self._create_file(caller, name, is_secret=is_secret)
        elif await self._try_to_remove(
            caller, "RemoveSecret" if is_secret else "RemoveConfig", name
        ):
            self._removed.add(mine.pop(name).id)

    def _idle(self, specs: Iterable[ServiceSpec]) -> list[str]:
        """The configs and secrets that none of these specs uses."""
        used = frozenset[str]().union(*(used_files(spec.task.run) for spec in specs))
        there = sorted((self.configs | self.secrets).items())
        return [name for name, use in there if use.id not in used]

    async def _create_file(
        self, caller: Caller, name: str, *, is_secret: bool, stack: str = ""
    ) -> FileReference:
        """Create one with new content; one of a stack's file may have the same content as
        before."""
        self._serial += 1
        content = str(self._rng.randrange(3) if stack else self._serial).encode()
        request_id = caller.ids.new_id()
        if is_secret:
            secret = CreateSecretRequest(
                request_id=request_id,
                spec=SecretSpec(name=name, data=SECRECY + content),
                stack=stack,
                is_versioned=bool(stack),
            )
            made = await self._insist(caller, "CreateSecret", secret, SecretView)
            return FileReference(name=made.name, id=made.id)
        config = CreateConfigRequest(
            request_id=request_id,
            spec=ConfigSpec(name=name, data=content),
            stack=stack,
            is_versioned=bool(stack),
        )
        made = (await self._insist(caller, "CreateConfig", config, ConfigView)).config
        return FileReference(name=made.name, id=made.id)

    async def _set_registry(self, caller: Caller, name: str) -> None:
        self._serial += 1
        request = SetRegistryRequest(
            request_id=caller.ids.new_id(),
            name=name,
            username="anna",
            password=f"{SECRECY.decode()}{self._serial}",
        )
        await self._insist(caller, "SetRegistry", request, RegistryView)
        self.registries.add(name)

    async def _remove_registry(self, caller: Caller, name: str) -> None:
        await self._remove(caller, "RemoveRegistry", name)
        self.registries.discard(name)

    async def _try_to_remove(self, caller: Caller, method: str, name: str) -> bool:
        with contextlib.suppress(Refused, NotFound):
            await self._remove(caller, method, name)
            return True
        return False

    async def _remove(self, caller: Caller, method: str, name: str) -> None:
        request = RemoveRequest(request_id=caller.ids.new_id(), ref=name)
        await self._insist(caller, method, request, RemoveResponse)

    # ----------------------------------------------------------------------- what services use

    def assign_to(self, spec: ServiceSpec) -> ServiceSpec:
        """The spec of a service, at times with a container that uses existing objects."""
        # With ports or volumes of nodes, a slot might have no suitable node.
        if not self.is_used or has_host_port(spec) or self._rng.random() < 0.3:
            return spec
        run = replace(spec.task.run, image=f"{self._rng.choice(REGISTRIES)}/app:1")
        return self._used(replace(spec, task=replace(spec.task, run=run, engine=DOCKER)))

    def changed(self, spec: ServiceSpec) -> ServiceSpec:
        """Now and then have containers use other objects."""
        if spec.task.engine != DOCKER:
            return spec
        return self._used(spec) if self._rng.random() < 0.4 else _placeable(spec)

    def has_all(self, spec: ServiceSpec) -> bool:
        """Whether the configs and secrets of a spec, perhaps an earlier one, still exist."""
        run = spec.task.run
        return self._removed.isdisjoint(use.id for use in (*run.configs, *run.secrets))

    async def give_stack(
        self, caller: Caller, stack: str, services: tuple[ServiceSpec, ...]
    ) -> tuple[ServiceSpec, ...]:
        """The services of a stack whose file has a config and a secret, which are written first,
        as all clients do. Their content may have changed since the file was last deployed."""
        if not any(spec.task.engine == DOCKER for spec in services):
            return services
        config = await self._create_file(caller, f"{stack}_c", is_secret=False, stack=stack)
        secret = await self._create_file(caller, f"{stack}_s", is_secret=True, stack=stack)
        config, secret = replace(config, target=STACK_CONFIG), replace(secret, target=STACK_SECRET)
        return tuple(
            _with_files(spec, (config,), (secret,)) if spec.task.engine == DOCKER else spec
            for spec in services
        )

    def _used(self, spec: ServiceSpec) -> ServiceSpec:
        """The spec of containers with some of the existing objects."""
        rng = self._rng
        configs = [use for _, use in sorted(self.configs.items()) if rng.random() < 0.6]
        secrets = [use for _, use in sorted(self.secrets.items()) if rng.random() < 0.6]
        mounts: tuple[Mount, ...] = ()
        if rng.random() < 0.6:
            # Two on different nodes would leave a slot without a suitable node.
            volume = Mount(
                kind=MountKind.VOLUME,
                target="/data",
                source=rng.choice(VOLUMES),
                is_movable=rng.random() < 0.1,
            )
            mounts = (volume,)
        run = replace(spec.task.run, configs=(), secrets=(), mounts=mounts)
        spec = replace(spec, task=replace(spec.task, run=run))
        return _placeable(_with_files(spec, tuple(configs), tuple(secrets)))


def by_name(spec: ServiceSpec) -> ServiceSpec:
    """The spec as people write it, with names instead of ids."""
    run = spec.task.run
    if not run.configs and not run.secrets:
        return spec
    configs = tuple(replace(use, id="") for use in run.configs)
    secrets = tuple(replace(use, id="") for use in run.secrets)
    return replace(
        spec, task=replace(spec.task, run=replace(run, configs=configs, secrets=secrets))
    )


def _with_files(
    spec: ServiceSpec, configs: tuple[FileReference, ...], secrets: tuple[FileReference, ...]
) -> ServiceSpec:
    """The spec with these files, in place of others with the same targets."""
    run = spec.task.run

    def kept(
        uses: tuple[FileReference, ...], new: tuple[FileReference, ...]
    ) -> tuple[FileReference, ...]:
        taken = {use.target or use.name for use in new}
        return tuple(use for use in uses if (use.target or use.name) not in taken)

    run = replace(
        run,
        configs=(*kept(run.configs, configs), *configs),
        secrets=(*kept(run.secrets, secrets), *secrets),
    )
    return replace(spec, task=replace(spec.task, run=run))


def _placeable(spec: ServiceSpec) -> ServiceSpec:
    """A volume may be on a node that a constraint excludes: then no node would be suitable."""
    if not spec.task.run.mounts or spec.task.placement == Placement():
        return spec
    return replace(spec, task=replace(spec.task, placement=Placement()))


def used_files(run: RunSpec) -> frozenset[str]:
    """The ids of the configs and secrets that tasks get."""
    return frozenset(use.id for use in (*run.configs, *run.secrets))


def why_not_kept(storage: Storage, tables: Tables) -> list[str]:
    """Remaining problems of the operator's configs, secrets and logins, for a person."""
    why = []
    for kind, wanted in (
        (Config, set(storage.configs)),
        (Secret, set(storage.secrets)),
        (Registry, storage.registries),
    ):
        rows: Any = tables.all(kind)
        found = {row.name for row in rows if not getattr(row, "stack", "")}
        if found != wanted:
            why.append(f"of kind {kind.__name__} are {sorted(found)}, wanted {sorted(wanted)}")
    return why


def leftovers(tables: Tables) -> list[str]:
    """Objects that are left after everything was removed."""
    kinds: tuple[Any, ...] = (Config, Secret, Registry, Volume)
    return [f"{kind.__name__} {row.name}" for kind in kinds for row in tables.all(kind)]
