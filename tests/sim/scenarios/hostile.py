"""A hostile deployer and a hostile worker attack a cluster that also runs an admin's stacks.

Concurrently, leaders are killed, and the admin limits, removes and recreates the deployer and
competes with it for service names. The attackers' results are counted with the world's faults.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable
from functools import partial
from random import Random

from skep.client import Cluster
from skep.client.errors import ClientError
from skep.domain.base import replace
from skep.domain.rows.objects import Config, Network, Secret, Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import AuditEntry, Quota, User
from skep.domain.spec.order import Dependency
from skep.domain.spec.service import NetworkSpec, NetworkUse, Port, StackSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import ConfigSpec, FileReference, Mount, MountKind, SecretSpec
from skep.errors import CallError, Retryable
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.engine import TaskBehavior
from tests.sim.cluster.operator_services import is_doomed
from tests.sim.environment.world import POLL_S, Violation, World
from tests.sim.hostile.deployer import USER, HostileDeployer
from tests.sim.hostile.specs import HOST_DIRECTORY, build_service
from tests.sim.hostile.worker import NODE, HostileWorker
from tests.sim.scenarios.updates import start_cluster, wait_for_services

WRITE_WITHIN_S = 10.0
ATTACK_S = 30.0
# Fewer than usual, since idle machines take most of a run's time.
HONEST_WORKERS = 2
# Slow engines keep dependency gates closed for long enough to interfere.
ENGINE_CALL_S = 0.2


async def hostile(world: World) -> None:
    """Run both attackers, and check that the admin's stack is unchanged."""
    with errors_are_problems(world):
        cluster = SimCluster(world, has_storage=True)
        for worker in cluster.workers[HONEST_WORKERS:]:
            cluster.workers.remove(worker)
            cluster.processes.remove(worker.agent)
            cluster.processes.remove(worker.proxy)
        for worker in cluster.workers:
            worker.host.behavior = TaskBehavior(mean_call_s=ENGINE_CALL_S)
        cluster.checker.expects_honesty = False
        client = await start_cluster(cluster)
        await _deploy_stacks(client)
        await wait_for_services(cluster)
        await write_user(cluster)
        read_tables = partial(_read_newest_tables, cluster)
        before = _describe_bank(read_tables())
        addresses, until = cluster.control_addresses, world.now() + ATTACK_S
        deployer = HostileDeployer(world, addresses, read_tables)
        reporter = HostileWorker(world, addresses, read_tables, cluster.checker.reports.sessions)
        await asyncio.gather(
            deployer.run(until),
            reporter.make_calls(until),
            reporter.hold_sessions(until),
            _interfere(cluster, client, world.rng("hostile admin"), until),
            _take_names(world, client, read_tables, until),
        )
        if (after := _describe_bank(read_tables())) != before:
            raise Violation(f"stack bank has changed: {sorted(before ^ after)}")
        _count_deferred(world, read_tables())


async def taken_name(world: World) -> None:
    """Give another stack's service the name of one that an admin's release is about to create.

    The permission checks would stop a deployer's release first, but an admin may change any stack.
    """
    with errors_are_problems(world):
        cluster = SimCluster(world, has_storage=True)
        for worker in cluster.workers:
            worker.host.behavior = TaskBehavior(mean_call_s=ENGINE_CALL_S)
        client = await start_cluster(cluster)
        services = (build_service("shop_db"), build_service("shop_web"))
        order = (Dependency(service="shop_web", on="shop_db"),)
        await client.stacks.deploy(StackSpec(name="shop", services=services, dependencies=order))
        spec = build_service("shop_web", env=(("OWNER", "other"),))
        other = await client.services.create(replace(spec, labels=((STACK_LABEL, "other"),)))
        await world.eventually(
            "the release ends", lambda: not _is_any_service_waiting(cluster), within_s=ATTACK_S
        )
        assert (await client.services.get(other.id)).service.spec == other.spec
        (stack,) = (row for row in _read_newest_tables(cluster).all(Stack) if row.name == "shop")
        assert stack.update is not None
        assert "already exists outside this stack" in stack.update.message, stack.update


def _read_newest_tables(cluster: SimCluster) -> Tables:
    stores = (node.store for node in cluster.managers.values())
    return max(stores, key=lambda store: store.version).tables


async def _deploy_stacks(client: Cluster) -> None:
    """Deploy another user's stack, a privileged one that the deployer may operate, and its own."""
    for name in ("bank_key", "bank_offered"):
        await client.secrets.create(SecretSpec(name=name, data=b"canary"), stack="bank")
    await client.configs.create(ConfigSpec(name="bank_settings", data=b"canary"), stack="bank")
    db = build_service(
        "bank_db",
        mounts=(Mount(kind=MountKind.VOLUME, source="bank_data", target="/data"),),
        secrets=(FileReference(name="bank_key"), FileReference(name="bank_offered")),
        configs=(FileReference(name="bank_settings"),),
    )
    db = replace(
        db,
        task=replace(db.task, networks=(NetworkUse(network="bank_net"),)),
        ports=(Port(target=80, published=8443),),
    )
    bank = StackSpec(
        name="bank",
        services=(db,),
        networks=(NetworkSpec(name="bank_net"),),
        preview_allow=("secret:bank_offered",),
    )
    await client.stacks.deploy(bank)
    agent = build_service("shop-ops_db", mounts=(HOST_DIRECTORY,))
    await client.stacks.deploy(StackSpec(name="shop-ops", services=(agent,)))
    # A stack's first release has nothing to roll back to.
    for name in ("shop", "shop2"):
        await client.stacks.deploy(StackSpec(name=name, services=(build_service(f"{name}_db"),)))


async def write_user(cluster: SimCluster) -> None:
    """Create the deployer's row directly, since the simulator signs no certificates."""

    def write(tx: Transaction) -> None:
        if tx.get(User, USER.id) is None:
            tx.create(USER)

    while True:
        with contextlib.suppress(CallError, Retryable):
            if (leader := cluster.leader()) is not None:
                env = cluster.world.nodes[leader.config.node_id].env
                writing = env.spawn("create user", leader.store.update(write))
                # The task never ends if the leader dies.
                if (await asyncio.wait([writing], timeout=WRITE_WITHIN_S))[0]:
                    return writing.result()
        await asyncio.sleep(POLL_S)


async def _interfere(cluster: SimCluster, client: Cluster, rng: Random, until: float) -> None:
    """Revoke the deployer's permissions, or kill the leader, in the middle of a release."""
    world, actions = cluster.world, itertools.cycle(("remove user", "kill leader", "limit user"))

    async def wait_for_gates(*, are_closed: bool, within_s: float) -> None:
        def is_due() -> bool:
            return _is_any_service_waiting(cluster) is are_closed

        with contextlib.suppress(Violation):
            await world.eventually("a gate", is_due, within_s=within_s)

    while world.now() < until:
        await asyncio.sleep(rng.uniform(1.0, 5.0))
        await wait_for_gates(are_closed=True, within_s=until - world.now())
        action, lasts_s = next(actions), rng.uniform(1.0, 4.0)
        with contextlib.suppress(ClientError):
            if action == "remove user":
                await client.users.remove(USER.id)
                await wait_for_gates(are_closed=False, within_s=lasts_s)
                await write_user(cluster)
            elif action == "limit user":
                await client.users.set_quota(USER.id, Quota(tasks=1), ports_removed="80,8080")
                await wait_for_gates(are_closed=False, within_s=lasts_s)
                await client.users.set_quota(USER.id, Quota(), ports_added="80,8080")
            elif (leader := cluster.leader()) is not None:
                process = world.nodes[leader.config.node_id]
                world.trace.fault("kill", process.name)
                process.crash()
                await asyncio.sleep(lasts_s)
                process.boot()


def _is_any_service_waiting(cluster: SimCluster) -> bool:
    """Return whether a release is waiting for a dependency that is expected to become ready."""
    leader = cluster.leader()
    stacks = () if leader is None else leader.store.tables.all(Stack)
    good = (stack for stack in stacks if not any(map(is_doomed, stack.spec.services)))
    updates = (stack.update for stack in good if stack.update and stack.update.state.is_active)
    return any(change.is_waiting for update in updates for change in update.services)


async def _take_names(
    world: World, client: Cluster, read_tables: Callable[[], Tables], until: float
) -> None:
    """Create services in another stack, under names that a release in progress is about to use."""
    rng = world.rng("hostile names")
    while world.now() < until:
        await asyncio.sleep(rng.uniform(0.1, 0.3))
        tables = read_tables()
        names = [
            name
            for stack in tables.all(Stack)
            if (update := stack.update) and update.state.is_active and update.base_revision
            # Prefer releases that will be rolled back.
            if any(map(is_doomed, stack.spec.services)) or rng.random() < 0.03
            for name in (*(change.name for change in update.services), *update.removed)
            if tables.named(Service, name) is None
        ]
        if names:
            spec = replace(build_service(rng.choice(names)), labels=((STACK_LABEL, "other"),))
            with contextlib.suppress(ClientError):
                service = await client.services.create(spec)
                world.trace.faults["name taken"] += 1
                await asyncio.sleep(rng.uniform(2.5, 3.5))
                await client.services.remove(service.id)


def _describe_bank(tables: Tables) -> set[str]:
    """Describe the other user's stack, including its tasks, because replacing a task is a
    change.
    """
    rows = (row for kind in (Stack, Service, Network, Config, Secret) for row in tables.all(kind))
    named = [(getattr(row, "name", ""), row) for row in rows]
    bank = [row for name, row in named if name.split("_")[0] == "bank"]
    tasks = [task for task in tables.all(Task) if task.service_name == "bank_db" and task.is_wanted]
    return {
        *(f"{row.id} {getattr(row, 'spec', '')}" for row in bank),
        *(f"{row.id} {row.name}" for row in tables.all(Volume) if row.name.startswith("bank_")),
        *(f"{task.id} {task.name}" for task in tasks),
    }


def _count_deferred(world: World, tables: Tables) -> None:
    for entry in tables.all(AuditEntry):
        if entry.call.startswith("deferred/") and entry.caller.endswith(USER.id):
            outcome = "denied" if entry.denial_reason else "done"
            world.trace.faults[f"{entry.call} {outcome}"] += 1
    reported = (task for task in tables.all(Task) if task.node_id == NODE and task.status.counter)
    world.trace.faults["worker own tasks"] += len(list(reported))
