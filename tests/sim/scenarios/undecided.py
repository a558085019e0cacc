"""Random deploys, updates, promotions, aborts and rollbacks while releases stay undecided.

`ReleaseChecker` verifies that no rollback releases a version that was never released, or undoes a
later change.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Generator, Iterable
from random import Random

from skep.client import Cluster, FailedPrecondition, NotFound
from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.partial_deploy import select_services
from skep.domain.revisions import by_name
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.canary import CanaryPolicy, UpdateStrategy
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    FailureAction,
    HealthCheck,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdatePolicy,
)
from tests.sim.checkers.releases import PRUNED, list_marks, version_of
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import World
from tests.sim.scenarios.stacks import STEADY_WITHIN_S, check_stack_consistent, inject_random_outage
from tests.sim.scenarios.updates import start_cluster

STEPS = 24
SETTLED_S = 120.0 + STEADY_WITHIN_S
NAME = "blog"
CANARIES = {
    "api": CanaryPolicy(strategy=UpdateStrategy.CANARY, share=25),
    "site": CanaryPolicy(strategy=UpdateStrategy.BLUE_GREEN, keep_old_ns=SECOND_NS),
}
OPTIONAL = "extra"
NAMES = (*CANARIES, "front", "worker", OPTIONAL)
BAD_PROBABILITY = {"worker": 0.4, OPTIONAL: 0.0}
DEPENDENCIES = (Dependency(service="front", on="api", condition=Condition.HEALTHY),)


async def undecided(world: World) -> None:
    """Take random steps, and then deploy and promote a release of all services."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        operator = ReleaseOperator(cluster, await start_cluster(cluster), world.rng("undecided"))
        await operator.release_all()
        for _ in range(STEPS):
            await operator.take_step()
        await operator.release_all()
        check_stack_consistent(world, cluster)


def _build_spec(name: str, rng: Random) -> ServiceSpec:
    health = HealthCheck(test=("CMD", "true"), interval_ns=SECOND_NS, timeout_ns=SECOND_NS)
    action = (
        rng.choice((None, FailureAction.PAUSE, FailureAction.PAUSE)) if name == "worker" else None
    )
    return ServiceSpec(
        name=name,
        replicas=2 if name in ("api", "worker") else 1,
        task=TaskSpec(run=RunSpec(command=(name,), health=health, stop_grace_ns=SECOND_NS)),
        update=UpdatePolicy(monitor_ns=SECOND_NS, failure_action=action),
        rollback=UpdatePolicy(monitor_ns=0),
        canary=CANARIES.get(name, CanaryPolicy()),
    )


class ReleaseOperator:
    """Edits a stack file and the running services, and tells the checker what it asks for."""

    def __init__(self, cluster: SimCluster, client: Cluster, rng: Random) -> None:
        self._cluster, self._client, self._rng = cluster, client, rng
        self._checker = cluster.checker.releases
        self._templates = {name: _build_spec(name, rng) for name in NAMES}
        self._file = dict(self._templates)
        self._edited: set[str] = set()
        self._latest = ""
        self._step = 0

    async def take_step(self) -> None:
        """Take one random action, and usually wait for its effects."""
        rng = self._rng
        await self.act()
        if rng.random() < 0.1:
            inject_random_outage(self._cluster.world, self._cluster, rng)
        await (self._settle() if rng.random() < 0.8 else asyncio.sleep(rng.uniform(0.0, 2.0)))

    async def act(self) -> None:
        """Take one random action."""
        rng = self._rng
        actions = {
            self._deploy: 10,
            self._update: 2,
            self._promote: 3,
            self._abort: 3,
            self._roll_back: 3,
            self._roll_back_service: 2,
            self._restore: 0.5,
        }
        [action] = rng.choices(list(actions), list(actions.values()))
        self._step += 1
        self._cluster.world.trace.note("operator", f"step {self._step}: {action.__name__}")
        with contextlib.suppress(FailedPrecondition, NotFound):
            await action()
        self._checker.aborting = ""

    async def release_all(self) -> None:
        """Give all services a good version, and promote it."""
        await self._settle()
        self._step += 1
        release = f"r{self._step}"
        self._file = {name: with_release(s, release, None) for name, s in self._templates.items()}
        await self._send(NAMES)
        for name in CANARIES:
            await self._settle()
            with contextlib.suppress(FailedPrecondition):
                await self._promote(name)
        await self._settle()
        stack = await self._client.stacks.get(NAME)
        if stack.complete_revision != stack.revision or by_name(stack.spec.services) != self._file:
            self._cluster.world.problem(f"violation: a good release ended with {stack.update}")

    async def _deploy(self) -> None:
        rng, live = self._rng, await self._read_services()
        if rng.random() < 0.8:
            # Otherwise, the file still has the changes that were rolled back.
            self._file = by_name((await self._client.stacks.get(NAME)).spec.services)
        for name in sorted(self._edited & self._file.keys() & live.keys()):
            is_adopted = rng.random() < 0.5
            self._file[name] = live[name].spec if is_adopted else self._edit(self._file[name], 1.0)
        names = list(
            dict.fromkeys((self._choose(NAMES), *rng.sample(NAMES, rng.choice((0, 0, 2)))))
        )
        for name in names:
            if name not in self._file:
                self._file[name] = self._edit(self._templates[name], 1.0)
            elif name == OPTIONAL and rng.random() < 0.5:
                del self._file[name]
            else:
                self._file[name] = self._edit(self._file[name])
        is_partial = rng.random() < 0.2 and self._file.keys() >= set(names)
        await self._send(names if is_partial else NAMES)

    async def _send(self, names: Iterable[str]) -> None:
        """Deploy the named services of the file."""
        spec = StackSpec(name=NAME, services=tuple(self._file.values()), dependencies=DEPENDENCIES)
        is_partial = names is not NAMES
        spec = select_services(spec, names, no_deps=True) if is_partial else spec
        stacks, live = await self._client.stacks.list(), await self._read_services()
        listed = [
            service for stack in stacks if stack.name == NAME for service in stack.spec.services
        ]
        marks = list_marks(spec.services) - list_marks((*listed, *(s.spec for s in live.values())))
        if not is_partial:
            marks |= {
                (service.name, PRUNED) for service in listed if service.name not in self._file
            }
        steps = dict(self._checker.steps)
        self._checker.steps |= dict.fromkeys(marks, self._step)
        try:
            with self._changing((name for name, _ in marks), spec.services) as notes:
                response = await self._client.stacks.deploy(
                    spec, prune=not is_partial, partial=is_partial
                )
                notes += response.spec_notes
                self._checker.last_steps |= dict.fromkeys(
                    response.created + response.updated, self._step
                )
        except FailedPrecondition:
            self._checker.steps = steps
            raise
        self._edited -= {service.name for service in spec.services}

    async def _update(self) -> None:
        services = await self._read_services()
        service = services[self._choose(services)]
        spec = self._edit(service.spec)
        marks = list_marks([spec]) - list_marks([service.spec])
        self._checker.steps |= dict.fromkeys(marks, self._step)
        self._edited.add(spec.name)
        with self._changing([spec.name], [spec]) as notes:
            changed = await self._client.services.change(
                spec.name, lambda old: self._redo(old, spec, marks)
            )
            notes += changed.notes

    @contextlib.contextmanager
    def _changing(self, names: Iterable[str], specs: Iterable[ServiceSpec]) -> Generator[list[str]]:
        """Count a request as joining an open release, unless its notes turn out not to say so."""
        checker, notes = self._checker, list[str]()
        checker.last_steps |= dict.fromkeys(names, self._step)
        earlier, checker.joined_step = checker.joined_step, self._step
        checker.in_flight = set(map(version_of, specs))
        checker.requested |= checker.in_flight
        try:
            yield notes
        finally:
            checker.in_flight = set()
        if not any("becomes one release" in note for note in notes):
            checker.joined_step = earlier

    def _redo(self, old: ServiceSpec, new: ServiceSpec, marks: set[tuple[str, str]]) -> ServiceSpec:
        """Apply an edit to a spec that may have been rolled back since."""
        labels = pairs(
            (*old.labels, *(pair for pair in new.labels if (new.name, pair[0]) in marks))
        )
        return replace(old, labels=labels, task=new.task if version_of(new) in marks else old.task)

    async def _promote(self, name: str = "") -> None:
        service = await self._choose_release(name)
        version = version_of(service.spec)
        was_released = version in self._checker.released
        self._checker.released.add(version)
        try:
            await self._client.services.promote(service.name, revision=service.revision)
        except FailedPrecondition:
            if not was_released:
                self._checker.released.discard(version)
            raise

    async def _abort(self) -> None:
        service = await self._choose_release()
        self._checker.aborting = service.name
        await self._client.services.abort(service.name, revision=service.revision)

    async def _roll_back(self) -> None:
        await self._client.stacks.rollback(NAME)

    async def _roll_back_service(self) -> None:
        name = self._choose(await self._read_services())
        self._edited.add(name)
        self._checker.aborting = name
        await self._client.services.rollback(name)

    async def _restore(self) -> None:
        row = self._rng.choice(await self._client.stacks.history(NAME))
        self._checker.released |= {
            version_of(s) for s in row.spec.services if s.name not in CANARIES
        }
        self._checker.targets[row.number] = self._step
        self._checker.whole_specs |= {frozenset(list_marks([spec])) for spec in row.spec.services}
        await self._client.stacks.rollback(NAME, row.number)
        self._edited.clear()

    def _choose(self, names: Collection[str]) -> str:
        """Choose a service, often the same as last time, because releases then overlap."""
        if self._latest not in names or self._rng.random() < 0.5:
            self._latest = self._rng.choice([*sorted(names), *(n for n in CANARIES if n in names)])
        return self._latest

    def _edit(self, spec: ServiceSpec, release_probability: float = 0.65) -> ServiceSpec:
        """Return a spec with a new release, which may be bad, or with a new label."""
        if self._rng.random() >= release_probability:
            return replace(spec, labels=pairs((*spec.labels, (f"step{self._step}", ""))))
        is_bad = self._rng.random() < BAD_PROBABILITY.get(spec.name, 0.15)
        return with_release(spec, f"r{self._step}", Bad.CRASH if is_bad else None)

    async def _choose_release(self, name: str = "") -> Service:
        services = await self._read_services()
        names = [name for name in CANARIES if name in services and services[name].canary]
        return services[name or self._rng.choice(names or list(CANARIES))]

    async def _read_services(self) -> dict[str, Service]:
        rows = (view.service for view in await self._client.services.list())
        return {row.name: row for row in rows if row.name in NAMES and not row.is_removing}

    async def _settle(self) -> None:
        def is_settled() -> bool:
            if (leader := self._cluster.leader()) is None:
                return False
            stack = leader.store.tables.named(Stack, NAME)
            update = None if stack is None else stack.update
            services = {
                row.name: row for row in leader.store.tables.all(Service) if row.name in NAMES
            }
            awaiting = {name for name, row in services.items() if row.is_awaiting_promotion}
            is_active = update is not None and update.state.is_active
            names = set(() if update is None else update.awaiting_promotion)
            if is_active and not (names and names <= awaiting):
                return False
            if any(row.is_removing for row in services.values()):
                return False
            updates = (row.update for name, row in services.items() if name not in awaiting)
            return not any(update.state.is_active for update in updates if update is not None)

        await self._cluster.world.eventually("the stack settles", is_settled, within_s=SETTLED_S)
