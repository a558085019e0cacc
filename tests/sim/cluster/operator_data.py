"""A simulated operator that runs random database stacks and triggers every kind of replacement.

The operator ignores requests that fail or have an unknown outcome. `tests.sim.checkers.data`
derives its intent from the committed requests.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from skep.client import Cluster
from skep.client.errors import ClientError, FailedPrecondition, NotFound
from skep.domain.base import replace
from skep.domain.messages.control import ResolveImage
from skep.domain.messages.restores import RecoveryAction
from skep.domain.rows.ledger import Copy
from skep.domain.rows.nodes import Availability, NodeState
from skep.domain.rows.objects import Volume
from skep.domain.spec.service import (
    FailureAction,
    Fencing,
    Placement,
    ServiceSpec,
    StackSpec,
    UpdateOrder,
)
from tests.sim.cluster.cluster import SimCluster
from tests.sim.cluster.databases import Kind, make_database, make_reader
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.cluster.operator_services import Bad, with_release

STACKS = 4
STOPPED_S = 4.0
REPLICAS = (0, 1, 1, 1, 2, 3)
BAD_RELEASES = (None, None, None, Bad.STOP, Bad.CRASH, Bad.IMAGE, Bad.START)


@dataclass
class _StackFile:
    """A stack as the operator last wrote it."""

    name: str
    database: ServiceSpec
    has_reader: bool

    def to_spec(self) -> StackSpec:
        readers = (make_reader(f"{self.name}_reader", self.database),) if self.has_reader else ()
        return StackSpec(name=self.name, services=(self.database, *readers))


class DataOperator:
    """Runs `STACKS` stacks, each with a random kind of storage."""

    def __init__(self, cluster: SimCluster, client: Cluster) -> None:
        self._cluster = cluster
        self._client = client
        self._rng = cluster.world.rng("data operator")
        self._serials = itertools.count(1)
        kinds = self._rng.sample(list(Kind), STACKS)
        self._files = [self._draw_stack(kind) for kind in kinds]

    async def run(self, until: float) -> None:
        """Deploy the stacks, and perform random actions on them until the given time."""
        actions: dict[Callable[[_StackFile], Awaitable[object]], int] = {
            self._release: 4,
            self._rename: 3,
            self._scale: 3,
            self._constrain: 1,
            self._restart: 1,
            self._replace_task: 1,
            self._roll_back: 2,
            self._recreate: 1,
            self._toggle_drain: 3,
            self._give_up_node: 1,
        }
        for file in self._files:
            with contextlib.suppress(ClientError):
                await self._deploy(file)
        pause_s = self._rng.choice((0.5, 1.5))
        while self._cluster.world.now() < until:
            await asyncio.sleep(self._rng.expovariate(1.0 / pause_s))
            (act,) = self._rng.choices(list(actions), list(actions.values()))
            with contextlib.suppress(ClientError):
                await act(await self._refresh(self._rng.choice(self._files)))

    def owns(self, service: str) -> bool:
        """Return whether a service name belongs to one of the stacks."""
        return any(service.startswith(f"{file.name}_") for file in self._files)

    async def repair(self) -> None:
        """Remove every reason why a database could not run, and deploy a good release of each.

        Raises:
            ClientError: A request failed; call it again.
        """
        for node in await self._client.nodes.list():
            await self._client.nodes.update(node.id, availability=Availability.ACTIVE)
        await self.accept_losses()
        for file in self._files:
            await self._refresh(file)
            task = replace(file.database.task, placement=Placement())
            file.database = with_release(replace(file.database, task=task, replicas=1), "last")
            await self._deploy(file)

    def _draw_stack(self, kind: Kind) -> _StackFile:
        name, rng = kind.name.lower(), self._rng
        spec = make_database(f"{name}_db", kind, f"{name}_data")
        policy = replace(
            spec.update,
            order=spec.update.order or rng.choice((None, None, UpdateOrder.STOP_FIRST)),
            failure_action=rng.choice((None, FailureAction.ROLLBACK)),
        )
        spec = replace(spec, update=policy, fencing=rng.choice((None, None, None, Fencing.KEEP)))
        # Only a service that has had several replicas from the start can be scaled up.
        spec = replace(spec, replicas=rng.choice((1, 2)))
        return _StackFile(name, spec, kind in (Kind.LOCAL, Kind.BIND) and rng.random() < 0.5)

    async def _refresh(self, file: _StackFile) -> _StackFile:
        """Update `file` with the deployed database name. A rename may have failed or rolled
        back.
        """
        with contextlib.suppress(NotFound):
            specs = (await self._client.stacks.get(file.name)).spec.services
            names = (spec.name for spec in specs if not spec.name.endswith("_reader"))
            file.database = replace(file.database, name=next(names, file.database.name))
        return file

    async def _deploy(self, file: _StackFile) -> None:
        spec = file.to_spec()
        await self._client.stacks.deploy(
            spec, prune=True, resolve_image=ResolveImage.NEVER, accept_new_storage=True
        )

    async def _release(self, file: _StackFile) -> None:
        bad = self._rng.choice(BAD_RELEASES)
        file.database = with_release(file.database, str(next(self._serials)), bad)
        await self._deploy(file)

    async def _rename(self, file: _StackFile) -> None:
        """Rename a database that exists and has run. Otherwise, a rename just creates a new
        service.
        """
        old = (await self._client.services.get(file.database.name)).service
        if old.is_removing or not self._cluster.starts[f"{file.name}_db.1"]:
            return
        # Skep learns of an anonymous volume only when a single replica has been prepared.
        mounts = (row.anonymous for row in read_tables(self._cluster).all(Volume) if row.anonymous)
        is_anonymous = Kind[file.name.upper()] in (Kind.ANONYMOUS, Kind.IMAGE)
        if is_anonymous and not any(old.name in mount.services for mount in mounts):
            return
        name = f"{file.name}_db{next(self._serials)}"
        self._cluster.checker.data.note_rename(old.name, name)
        file.database = replace(file.database, name=name, replicas=old.spec.replicas)
        await self._release(file)

    async def _scale(self, file: _StackFile) -> None:
        file.database = replace(file.database, replicas=self._rng.choice(REPLICAS))
        if self._rng.random() < 0.5:
            await self._deploy(file)
        else:
            await self._client.services.scale(file.database.name, file.database.replicas)

    async def _constrain(self, file: _StackFile) -> None:
        avoided = self._rng.choice(self._cluster.workers).name
        placement = Placement(constraints=(f"node.hostname != {avoided}",))
        task = replace(file.database.task, placement=placement)
        file.database = replace(file.database, task=task)
        await self._deploy(file)

    async def _restart(self, file: _StackFile) -> None:
        await self._client.services.restart(file.database.name)

    async def _replace_task(self, file: _StackFile) -> None:
        tasks = self._client.tasks
        if listed := await tasks.list(service=file.database.name):
            act = tasks.restart if self._rng.random() < 0.5 else tasks.remove
            await act(self._rng.choice(listed).id)

    async def _roll_back(self, file: _StackFile) -> None:
        if self._rng.random() < 0.5:
            await self._client.stacks.rollback(file.name, force=True, accept_new_storage=True)
        else:
            await self._client.services.rollback(file.database.name)

    async def _recreate(self, file: _StackFile) -> None:
        """Remove the database, and deploy it again while its task may still be running."""
        await self._client.services.remove(file.database.name)
        await self._deploy(file)

    async def _toggle_drain(self, _: _StackFile) -> None:
        node = await self._client.nodes.get(self._rng.choice(self._cluster.workers).name)
        is_active = node.availability is Availability.ACTIVE
        availability = Availability.DRAIN if is_active else Availability.ACTIVE
        await self._client.nodes.update(node.id, availability=availability)

    async def _give_up_node(self, _: _StackFile) -> None:
        """Accept earlier losses, and remove a node that is down. Its machine may return."""
        await self.accept_losses()
        down = [node for node in await self._client.nodes.list() if node.state is NodeState.DOWN]
        if down:
            await self._client.nodes.remove(self._rng.choice(down).id, force=True)

    async def accept_losses(self) -> None:
        """Follow Skep's advice for each volume that needs a decision."""
        for view in await self._client.volumes.list():
            for copy in view.volume.ledger.diverged:
                await self._copy_live_data(view.volume.name, copy)
            # A restore may resolve the loss after the listing.
            with contextlib.suppress(FailedPrecondition):
                await self._accept_loss(view.volume)

    async def _accept_loss(self, volume: Volume) -> None:
        """Start empty or, if the node has other files under that name, with those files."""
        for lost in volume.ledger.losses:
            plan = await self._client.restores.plan_recovery(volume.name, source=lost.node_name)
            for choice in [choice for choice in plan.choices if not choice.backups][::-1]:
                with contextlib.suppress(FailedPrecondition):
                    await self._client.restores.recover(volume.name, choice, source=lost.node_name)
                    break

    async def _copy_live_data(self, name: str, copy: Copy) -> None:
        (worker,) = (worker for worker in self._cluster.workers if worker.name == copy.node_id)
        await self._client.restores.recover(name, RecoveryAction.STOP, node=worker.name)
        await asyncio.sleep(STOPPED_S)
        live = worker.volumes.find_at(name, copy.engine, copy.live_directory)
        if live is not None and name in worker.volumes.local:
            worker.volumes.local[name].generations |= live.generations
        await self._client.restores.recover(name, RecoveryAction.EXISTING, node=worker.name)
