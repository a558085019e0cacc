"""Machines have volumes from before the cluster, as after `docker compose down`.

A service must start on that data, and only an admin may decide to use or delete a copy that Skep
did not create.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial

import pytest

from skep.client import Cluster, FailedPrecondition
from skep.domain.messages.control import ResolveImage
from skep.domain.messages.restores import RecoveryAction
from skep.domain.options.option import with_value
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.manager.controllers.notifications.adapters import sender
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.databases import Kind, make_database
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.volumes import Directory
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster, wait_for_services
from tests.support.inbox import URL, Inbox

EARLIER_WRITE = -1
SETTLED_S = 3.0
WITHIN_S = 60.0


async def existing_volumes(world: World) -> None:
    """Deploy over volumes that are on one node, on two nodes, in use, and named like a preview."""
    with errors_are_problems(world):
        cluster = SimCluster(world, has_storage=True)
        *_, other, home = cluster.workers
        volumes = {name: _leave_volume(home, f"shop_{name}") for name in ("a", "b", "c")}
        stale, preview = _leave_volume(other, "shop_c"), _leave_volume(home, "pr_a")
        client = await start_cluster(cluster)
        a, b, c = (make_database(f"shop_{name}", Kind.LOCAL, f"shop_{name}") for name in volumes)

        await _expect_rejection(cluster, client, "shop", a, b, c)
        c = with_value(c, "task.placement.constraints", (f"node.hostname == {home.name}",))
        volumes["a"].foreign_user = "shop-a-1"
        await _expect_rejection(cluster, client, "shop", a, b, c)
        volumes["a"].foreign_user = ""
        await _expect_rejection(cluster, client, "pr", make_database("pr_a", Kind.LOCAL, "pr_a"))
        await _deploy(client, "shop", a, b, c)
        await wait_for_services(cluster)
        for name, directory in volumes.items():
            _check_mounted(cluster, f"shop_{name}", directory)

        await _check_late_volume(cluster, client, other)
        await _check_foreign_writer(cluster, client, volumes["a"])
        await client.stacks.remove("shop")
        await world.eventually("it stops", lambda: not cluster.list_running(), within_s=WITHIN_S)
        for view in await client.volumes.list():
            if view.volume.is_stack_owned:
                await client.volumes.remove(view.volume.id)
        await asyncio.sleep(SETTLED_S)
        for directory in (*volumes.values(), stale, preview):
            _check_exists(cluster, directory)


async def unknown_copy(world: World) -> None:
    """Deploy while the node with the data is unreachable, and then follow the notification."""
    inbox = Inbox()
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        patch.setattr(sender, "send", inbox.send)
        cluster = SimCluster(world, has_storage=True, workers=2)
        home = cluster.workers[-1]
        real, unwanted = _leave_volume(home, "shop_db"), _leave_volume(home, "shop_web")
        client = await start_cluster(cluster)
        await client.notifications.add(URL, name="webhook")
        db, web = (make_database(name, Kind.LOCAL, name) for name in ("shop_db", "shop_web"))
        web = with_value(web, "task.placement.constraints", (f"node.hostname == {home.name}",))
        cluster.isolate(home.name)
        await world.eventually(
            "the node is down", partial(_is_down, cluster, home), within_s=WITHIN_S
        )
        await client.services.create(web, resolve_image=ResolveImage.NEVER)
        notes = await _deploy(client, "shop", db)
        assert f"warning: node {home.name} did not respond" in notes, notes
        await world.eventually("it starts", lambda: bool(cluster.list_running()), within_s=WITHIN_S)
        world.network.heal_all()

        def is_notified() -> bool:
            text = " ".join(f"{item.title} {item.body}" for item in inbox.messages["webhook"])
            return f"unknown copy of volume {db.name}" in text

        await world.eventually("the unknown copy is notified", is_notified, within_s=WITHIN_S)
        if unwanted.generations != {EARLIER_WRITE}:
            world.problem(f"violation: {web.name} mounts an unknown copy")
        await client.stacks.stop("shop")
        await world.eventually("it stops", lambda: not cluster.list_running(), within_s=WITHIN_S)
        await asyncio.sleep(SETTLED_S)
        await client.restores.recover(db.name, RecoveryAction.EXISTING, node=home.name)
        await client.stacks.start("shop", [db.name])
        await world.eventually("it starts", lambda: bool(cluster.list_running()), within_s=WITHIN_S)
        _check_mounted(cluster, db.name, real)
        _check_exists(cluster, unwanted)
        await client.volumes.remove_retained(web.name, home.name)
        await world.eventually(
            "the copy is deleted",
            lambda: unwanted not in home.volumes.local.values(),
            within_s=WITHIN_S,
        )


async def _check_late_volume(cluster: SimCluster, client: Cluster, worker: Worker) -> None:
    """Create a volume in use after its service's probe, on the node that the task waits for."""
    spec = make_database("shop_late", Kind.LOCAL, "shop_late")
    spec = with_value(spec, "task.placement.constraints", ("node.labels.late == yes",))
    await client.services.create(spec, resolve_image=ResolveImage.NEVER)
    directory = _leave_volume(worker, spec.name)
    directory.foreign_user = "shop-late-1"
    await client.nodes.update(worker.name, labels_set={"late": "yes"})
    await asyncio.sleep(SETTLED_S)
    if directory.generations != {EARLIER_WRITE}:
        cluster.world.problem(f"violation: {spec.name} writes next to another container")
    directory.foreign_user = ""
    await wait_for_services(cluster)
    _check_mounted(cluster, spec.name, directory)
    assert (await client.volumes.get(spec.name)).volume.is_external
    await client.services.remove(spec.name)


async def _check_foreign_writer(cluster: SimCluster, client: Cluster, directory: Directory) -> None:
    """Start a service whose volume Compose has started to use again."""
    await client.stacks.stop("shop")
    await cluster.world.eventually(
        "it stops", lambda: not cluster.list_running(), within_s=WITHIN_S
    )
    directory.foreign_user = "shop-a-1"
    await client.stacks.start("shop")
    await asyncio.sleep(SETTLED_S)
    if any(row.task.service_name == directory.name for row in cluster.list_running()):
        cluster.world.problem(f"violation: {directory.name} writes next to another container")
    directory.foreign_user = ""
    await wait_for_services(cluster)
    _check_mounted(cluster, directory.name, directory)


def _is_down(cluster: SimCluster, worker: Worker) -> bool:
    node = read_tables(cluster).get(Node, worker.name)
    return node is not None and node.state is NodeState.DOWN


def _leave_volume(worker: Worker, name: str) -> Directory:
    return worker.volumes.create_volume(name, (EARLIER_WRITE,))


async def _deploy(client: Cluster, name: str, *specs: ServiceSpec) -> str:
    """Deploy a stack, which is a preview if its name is "pr", and return the notes."""
    response = await client.stacks.deploy(
        StackSpec(name=name, services=specs),
        resolve_image=ResolveImage.NEVER,
        lifetime_s=WITHIN_S if name == "pr" else None,
    )
    return "\n".join(response.path_notes)


async def _expect_rejection(
    cluster: SimCluster, client: Cluster, name: str, *specs: ServiceSpec
) -> None:
    with contextlib.suppress(FailedPrecondition):
        await _deploy(client, name, *specs)
        cluster.world.problem(f"violation: stack {name} was deployed over data that is not its own")


def _check_mounted(cluster: SimCluster, service: str, directory: Directory) -> None:
    processes = [row for row in cluster.list_running() if row.task.service_name == service]
    if [mounted.directory for row in processes for mounted in row.mounts] != [directory]:
        cluster.world.problem(f"violation: {service} does not run on its existing data")


def _check_exists(cluster: SimCluster, directory: Directory) -> None:
    if not any(directory in worker.volumes.local.values() for worker in cluster.workers):
        cluster.world.problem(f"violation: {directory} was deleted, but Skep did not create it")
