"""Asking registries in a whole cluster: what happens to a deployment when the node that is asked
dies, or the manager that asks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import pytest

from skep.client import Cluster, connect
from skep.domain.messages.session import RegistryCredentials
from skep.domain.rows.objects import Service
from skep.domain.spec.service import DOCKER, ENGINES, RunSpec, ServiceSpec, TaskSpec
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import World, simulate

pytestmark = pytest.mark.sim

SEEDS = range(3)
REGISTERED_WITHIN_S = 10.0
DIGEST = "sha256:" + "a" * 64


@dataclass
class Registry:
    """A registry, and the nodes that have asked it. It answers only while it `speaks`, and only
    nodes that trust it."""

    digests: dict[str, str] = field(default_factory=lambda: {"web:1": DIGEST})
    asked_by: list[str] = field(default_factory=list)
    speaks: asyncio.Event = field(default_factory=asyncio.Event)
    distrusted_by: set[str] = field(default_factory=set)


@dataclass
class Resolver:
    """The Docker engine of one node."""

    node: str
    registry: Registry

    async def resolve(self, image: str, login: RegistryCredentials | None) -> str:
        self.registry.asked_by.append(self.node)
        await self.registry.speaks.wait()
        if self.node in self.registry.distrusted_by:
            raise Retryable("the registry can't be trusted")
        if image not in self.registry.digests:
            raise Rejected(f"there is no {image}")
        return self.registry.digests[image]


@dataclass
class Stage:
    """A cluster in which two workers have a Docker engine, and an operator who deploys."""

    world: World
    cluster: SimCluster
    registry: Registry
    client: Cluster
    env: Env

    def create(self, name: str, image: str = "web:1") -> asyncio.Task[Service]:
        """Begin to create a service without tasks, which nothing here could run."""
        task = TaskSpec(run=RunSpec(image=image), engine=DOCKER)
        spec = ServiceSpec(name=name, task=task, replicas=0)
        return self.env.spawn(name, self.client.services.create(spec))

    async def until_asked(self) -> str:
        """The node that has asked."""
        asked_by = self.registry.asked_by
        await self.world.eventually("a node asks", lambda: bool(asked_by), within_s=5.0)
        return asked_by[0]


def on_stage(body: Callable[[Stage], Awaitable[None]]) -> None:
    async def scenario(world: World) -> None:
        with errors_are_problems(world):
            cluster, registry = SimCluster(world), Registry()
            for worker in cluster.workers[:2]:
                worker.engines, worker.resolver = ENGINES, Resolver(worker.name, registry)
            cluster.boot()
            env = world.node("operator").boot()
            client = connect(cluster.control_addresses, env=env, deadline_s=15.0)

            def all_there() -> bool:
                leader = cluster.leader()
                sessions = leader.leader.dispatcher if leader is not None else None
                return sessions is not None and sessions.session_count == len(cluster.workers)

            await world.eventually("all are there", all_there, within_s=REGISTERED_WITHIN_S)
            await body(Stage(world, cluster, registry, client, env))

    for seed in SEEDS:
        simulate("images", scenario, seed)


def digest(service: Service) -> str:
    return service.spec.task.run.image_digest


def test_an_image_is_pinned_by_a_node_that_can_ask() -> None:
    async def body(stage: Stage) -> None:
        stage.registry.speaks.set()
        assert digest(await stage.create("web")) == DIGEST
        service = await stage.create("other", "web:2")
        assert (digest(service), service.image_problem) == ("", "there is no web:2")

    on_stage(body)


def test_another_node_is_asked_when_one_does_not_trust_the_registry() -> None:
    async def body(stage: Stage) -> None:
        stage.registry.speaks.set()
        stage.registry.distrusted_by = {"w1"}
        for name in ("one", "two"):
            assert digest(await stage.create(name)) == DIGEST
        stage.registry.distrusted_by = {"w1", "w2"}
        assert "can't be trusted" in (await stage.create("three")).image_problem

    on_stage(body)


def test_another_node_is_asked_when_the_first_one_dies() -> None:
    async def body(stage: Stage) -> None:
        creating = stage.create("web")
        stage.world.nodes[await stage.until_asked()].crash()
        stage.registry.speaks.set()
        assert digest(await creating) == DIGEST
        assert sorted(stage.registry.asked_by) == ["w1", "w2"]

    on_stage(body)


def test_a_registry_that_never_answers_delays_a_deployment_only_briefly() -> None:
    async def body(stage: Stage) -> None:
        began = stage.world.now()
        service = await stage.create("web")
        assert stage.world.now() - began < 3.0
        assert (digest(service), len(stage.registry.asked_by)) == ("", 1)
        assert "no node responded within" in service.image_problem

    on_stage(body)


def test_a_deployment_outlives_the_leader_that_was_asking() -> None:
    async def body(stage: Stage) -> None:
        creating = stage.create("web")
        await stage.until_asked()
        leader = stage.cluster.leader()
        assert leader is not None
        stage.world.nodes[leader.config.node_id].crash()
        stage.registry.speaks.set()
        assert digest(await creating) == DIGEST
        views = await stage.client.services.list()
        assert [view.service.name for view in views] == ["web"]

    on_stage(body)
