"""The operator's actions on configs, secrets, registry credentials and volumes, and the checks on
their final state.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterable
from random import Random
from typing import Any

from skep.client.calls import Caller
from skep.client.errors import FailedPrecondition, NotFound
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
from skep.domain.spec.storage import (
    ConfigSpec,
    FileReference,
    Mount,
    MountKind,
    SecretSpec,
    content_of,
)
from skep.manager.database.store.core.tables import Tables
from tests.sim.cluster.operator_services import has_host_port
from tests.sim.environment.world import World

# Fraction of worlds in which the operator uses these objects.
STORAGE_PROBABILITY = 0.5
# Only a few names, so that they are reused with different content.
CONFIGS = ("c1", "c2")
SECRETS = ("s1", "s2")
REGISTRIES = ("r1.example.com", "r2.example.com")
# The first two are shared by all tasks that mount them. The last one is per slot.
VOLUMES = ("v1", "v2", "own-{{.Task.Slot}}")
# Marker contained in all data that must never be written to a worker's disk.
SECRET_MARKER = b"for your eyes only"
# Mount targets of a stack's config and secret.
STACK_CONFIG, STACK_SECRET = "/from/stack/config", "/from/stack/secret"

Insist = Callable[[Caller, str, Any, Any], Awaitable[Any]]


def is_drawn(world: World) -> bool:
    """Return whether this world uses configs, secrets, registry credentials and volumes."""
    return world.rng("storage").random() < STORAGE_PROBABILITY


class Storage:
    """Tracks the acknowledged configs, secrets and registries.

    Configs and secrets are stored by name, as the references that services use. `is_used` is
    whether this world uses any of these objects.
    """

    def __init__(self, rng: Random, insist: Insist) -> None:
        self.is_used = False
        self.configs: dict[str, FileReference] = {}
        self.secrets: dict[str, FileReference] = {}
        self.registries: set[str] = set()
        self._rng = rng
        self._call_until_definite = insist
        self._removed: set[str] = set()
        self._serial = 0

    # ---------------------------------------------------------------------------------- actions

    def is_due(self, specs: Iterable[ServiceSpec]) -> bool:
        """Return whether the next action is a storage action.

        That is more likely if there are objects that none of the services in `specs` uses.
        """
        return self.is_used and self._rng.random() < (0.4 if self._idle(specs) else 0.2)

    def is_deploy_due(self) -> bool:
        """Return whether the next action is a stack deploy, possibly with changed files."""
        return self.is_used and self._rng.random() < 0.1

    async def act(self, caller: Caller, specs: Iterable[ServiceSpec]) -> None:
        """Create, change or remove an object. Removing an object in use is rejected.

        `specs` holds the current specs of all services.
        """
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
        """Remove all objects after the last service is gone. No removal may be rejected."""
        if not self.is_used:
            return
        request = ListVolumesRequest()
        listed = await self._call_until_definite(
            caller, "ListVolumes", request, ListVolumesResponse
        )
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
        """Remove a node that is down, which loses its volumes. The node may return."""
        listed = await self._call_until_definite(
            caller, "ListNodes", ListNodesRequest(), ListNodesResponse
        )
        down = [node.name for node in listed.nodes if node.state is NodeState.DOWN]
        if down:
            await self._try_to_remove(caller, "RemoveNode", self._rng.choice(down))

    async def _toggle_file(self, caller: Caller, specs: Iterable[ServiceSpec]) -> None:
        """Pick a config or secret name, and create the object or try to remove it."""
        name = self._rng.choice((*CONFIGS, *SECRETS))
        idle = self._idle(specs)
        if idle and self._rng.random() < 0.7:
            # Users clean up without considering tasks that have yet to be replaced.
            name = self._rng.choice(idle)
        is_secret = name in SECRETS
        files = self.secrets if is_secret else self.configs
        if name not in files:
            files[name] = await self._create_file(caller, name, is_secret=is_secret)
        elif await self._try_to_remove(
            caller, "RemoveSecret" if is_secret else "RemoveConfig", name
        ):
            self._removed.add(files.pop(name).id)

    def _idle(self, specs: Iterable[ServiceSpec]) -> list[str]:
        """Return the configs and secrets that none of these specs uses."""
        used = frozenset[str]().union(*(used_files(spec.task.run) for spec in specs))
        files = sorted((self.configs | self.secrets).items())
        return [name for name, use in files if use.id not in used]

    async def _create_file(
        self, caller: Caller, name: str, *, is_secret: bool, stack: str = ""
    ) -> FileReference:
        """Create a config or secret with new content. A stack's file may repeat earlier content."""
        self._serial += 1
        content = str(self._rng.randrange(3) if stack else self._serial).encode()
        request_id = caller.ids.new_id()
        if is_secret:
            secret = CreateSecretRequest(
                request_id=request_id,
                spec=SecretSpec(name=name, data=SECRET_MARKER + content),
                stack=stack,
                versioned=bool(stack),
            )
            created = await self._call_until_definite(caller, "CreateSecret", secret, SecretView)
            return FileReference(name=created.name, id=created.id)
        config = CreateConfigRequest(
            request_id=request_id,
            spec=ConfigSpec(name=name, data=content),
            stack=stack,
            versioned=bool(stack),
        )
        created = (
            await self._call_until_definite(caller, "CreateConfig", config, ConfigView)
        ).config
        return FileReference(name=created.name, id=created.id)

    async def _set_registry(self, caller: Caller, name: str) -> None:
        self._serial += 1
        request = SetRegistryRequest(
            request_id=caller.ids.new_id(),
            name=name,
            username="anna",
            password=f"{SECRET_MARKER.decode()}{self._serial}",
        )
        await self._call_until_definite(caller, "SetRegistry", request, RegistryView)
        self.registries.add(name)

    async def _remove_registry(self, caller: Caller, name: str) -> None:
        await self._remove(caller, "RemoveRegistry", name)
        self.registries.discard(name)

    async def _try_to_remove(self, caller: Caller, method: str, name: str) -> bool:
        with contextlib.suppress(FailedPrecondition, NotFound):
            await self._remove(caller, method, name)
            return True
        return False

    async def _remove(self, caller: Caller, method: str, name: str) -> None:
        request = RemoveRequest(request_id=caller.ids.new_id(), ref=name, delete_data=True)
        await self._call_until_definite(caller, method, request, RemoveResponse)

    # ---------------------------------------------------------------------------- service specs

    def assign_to(self, spec: ServiceSpec) -> ServiceSpec:
        """Return the spec, sometimes changed to a container that uses existing objects."""
        # With both host ports and local volumes, a slot might have no suitable node.
        if not self.is_used or has_host_port(spec) or self._rng.random() < 0.3:
            return spec
        run = replace(spec.task.run, image=f"{self._rng.choice(REGISTRIES)}/app:1")
        return self._used(replace(spec, task=replace(spec.task, run=run, engine=DOCKER)))

    def changed(self, spec: ServiceSpec) -> ServiceSpec:
        """Return the spec, occasionally with a container that uses different objects."""
        if spec.task.engine != DOCKER:
            return spec
        return self._used(spec) if self._rng.random() < 0.4 else _placeable(spec)

    def has_all(self, spec: ServiceSpec) -> bool:
        """Return whether all configs and secrets of a possibly outdated spec still exist."""
        run = spec.task.run
        return self._removed.isdisjoint(use.id for use in (*run.configs, *run.secrets))

    async def give_stack(
        self, caller: Caller, stack: str, services: tuple[ServiceSpec, ...]
    ) -> tuple[ServiceSpec, ...]:
        """Create a stack's config and secret, and return its services with references to them.

        Like real clients, this writes the files first. Their content may have changed since the
        last deploy.
        """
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
        """Return the container spec with a random subset of the existing objects."""
        rng = self._rng
        configs = [use for _, use in sorted(self.configs.items()) if rng.random() < 0.6]
        secrets = [use for _, use in sorted(self.secrets.items()) if rng.random() < 0.6]
        mounts: tuple[Mount, ...] = ()
        if rng.random() < 0.6:
            # Mount only one volume: two on different nodes would make the slot unschedulable.
            volume = Mount(
                kind=MountKind.VOLUME,
                # At the same target, a service would be rejected as a second instance of another.
                target=f"/data/{spec.name}",
                source=rng.choice(VOLUMES),
                is_movable=rng.random() < 0.1,
            )
            mounts = (volume,)
        run = replace(spec.task.run, configs=(), secrets=(), mounts=mounts)
        spec = replace(spec, task=replace(spec.task, run=run))
        return _placeable(_with_files(spec, tuple(configs), tuple(secrets)))


def by_name(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec as users write it, with names instead of IDs."""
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
    """Return the spec with these files, replacing any files with the same targets."""
    run = spec.task.run

    def without_replaced(
        uses: tuple[FileReference, ...], new: tuple[FileReference, ...]
    ) -> tuple[FileReference, ...]:
        taken = {use.target or use.name for use in new}
        return tuple(use for use in uses if (use.target or use.name) not in taken)

    run = replace(
        run,
        configs=(*without_replaced(run.configs, configs), *configs),
        secrets=(*without_replaced(run.secrets, secrets), *secrets),
    )
    return replace(spec, task=replace(spec.task, run=run))


def _placeable(spec: ServiceSpec) -> ServiceSpec:
    """Drop the placement of a spec with mounts, because it could exclude the volume's node."""
    if not spec.task.run.mounts or spec.task.placement == Placement():
        return spec
    return replace(spec, task=replace(spec.task, placement=Placement()))


def used_files(run: RunSpec) -> frozenset[str]:
    """Return the IDs of the configs and secrets that a task receives."""
    return frozenset(use.id for use in (*run.configs, *run.secrets, *content_of(run.mounts)))


def list_storage_problems(storage: Storage, tables: Tables) -> list[str]:
    """Describe how the stored configs, secrets and registries differ from the acknowledged set."""
    problems = []
    for kind, expected in (
        (Config, set(storage.configs)),
        (Secret, set(storage.secrets)),
        (Registry, storage.registries),
    ):
        rows: Any = tables.all(kind)
        actual = {row.name for row in rows if not getattr(row, "stack", "")}
        if actual != expected:
            problems.append(
                f"{kind.__name__} rows are {sorted(actual)}, expected {sorted(expected)}"
            )
    return problems


def leftovers(tables: Tables) -> list[str]:
    """Return the objects that remain after everything was removed."""
    kinds: tuple[Any, ...] = (Config, Secret, Registry, Volume)
    return [f"{kind.__name__} {row.name}" for kind in kinds for row in tables.all(kind)]
