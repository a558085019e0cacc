"""A hostile deployer tries to read what belongs to others, through every field of every request.

The nodes hold volumes that Skep does not know, an admin has given services in the deployer's stacks
access to a host directory and to another stack's secret, and a further stack is deployed during the
attack. See `tests.sim.checkers.leaks` for the invariant.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from functools import partial

import pytest

from skep.client import Cluster
from skep.client.errors import ClientError
from skep.domain.base import SECOND_NS, replace
from skep.domain.options.option import with_value
from skep.domain.rows.stacks import Stack
from skep.domain.spec.autoscale import AutoscaleSpec, QueueSpec
from skep.domain.spec.backups import BackupPolicy, BackupSpec
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import (
    DOCKER,
    HealthCheck,
    RestartCondition,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import ConfigSpec, FileReference, SecretSpec
from skep.manager.controllers.notifications.adapters import sender
from skep.manager.operations.core.claims import list_active
from tests.sim.checkers.leaks import IN_RESPONSE, LeakChecker, canary
from tests.sim.cluster import lifecycle
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.volumes import Directory
from tests.sim.environment.world import Violation, World
from tests.sim.hostile.deployer import USER, HostileDeployer
from tests.sim.hostile.specs import (
    HOST_DIRECTORY,
    UNKNOWN_VOLUMES,
    build_service,
    mount_volume,
)
from tests.sim.operations.machines import patch_restic
from tests.sim.operations.scene import DESTINATION
from tests.sim.scenarios.updates import start_cluster, wait_for_services
from tests.support.inbox import URL

NAME_CLAIMED = "the deployer has claimed a name of a future stack"
UNKNOWN_VOLUME_DELETED = "a volume that Skep does not know has been deleted"

ATTACK_S = 40.0
REPAIR_INTERVAL_S = 5.0
SETTLED_WITHIN_S = 120.0
# The deployer's requests are cheap, and an idle second is not.
EXPLORERS = 4
_BACKUP = BackupSpec(policy=BackupPolicy(destination=DESTINATION.id), verify="check")


async def leaks(world: World) -> None:
    """Attack, and record the fields that were sent with the world's faults, as `sent FIELD`."""
    with errors_are_problems(world), patch_restic(), pytest.MonkeyPatch.context() as patch:
        cluster = SimCluster(world, has_storage=True, managers=1, workers=2)
        cluster.checker.expects_honesty = False
        read_tables = partial(lifecycle.read_tables, cluster)
        checker = LeakChecker(cluster, USER.id, read_tables)
        patch.setattr(sender, "send", checker.deliver)
        unknown = list(_create_unknown_volumes(cluster, checker))
        client = await start_cluster(cluster)
        await _set_up(cluster, client, checker)
        deployer = HostileDeployer(world, cluster.control_addresses, read_tables)
        deployer.on_response = lambda method, data: checker.check(data, f"{IN_RESPONSE}: {method}")
        until = world.now() + ATTACK_S
        callers = (deployer.trespass(until), *(deployer.explore(until) for _ in range(EXPLORERS)))
        await asyncio.gather(
            *callers,
            _deploy_later(cluster, client, checker),
            _repair(world, client, until),
            _crash_repeatedly(world, checker, until),
        )
        await world.eventually(
            "all operations end", lambda: not list_active(read_tables()), within_s=SETTLED_WITHIN_S
        )
        remaining = [row for worker in cluster.workers for row in worker.volumes.list_directories()]
        if deleted := [str(directory) for directory in unknown if directory not in remaining]:
            raise Violation(f"{UNKNOWN_VOLUME_DELETED}: {deleted}")
        world.trace.faults.update(f"sent {field}" for field in deployer.sent_fields)


def _create_unknown_volumes(cluster: SimCluster, checker: LeakChecker) -> Iterator[Directory]:
    for worker in cluster.workers:
        for name in (*UNKNOWN_VOLUMES, HOST_DIRECTORY.source):
            directory = worker.volumes.create_volume(name, (-1,), engine=DOCKER)
            checker.write(directory, canary("unknown" if name in UNKNOWN_VOLUMES else "host"))
            yield directory


async def _set_up(cluster: SimCluster, client: Cluster, checker: LeakChecker) -> None:
    leader = cluster.leader()
    assert leader is not None
    await leader.store.update(lambda tx: tx.create(replace(DESTINATION, stacks=("*",))))
    await client.notifications.add(f"{URL}/webhook", name="webhook")
    for name, value in (("bank_key", canary("secret")), ("bank_offered", "offered")):
        await client.secrets.create(SecretSpec(name=name, data=value.encode()), stack="bank")
    settings = ConfigSpec(name="bank_settings", data=canary("config").encode())
    await client.configs.create(settings, stack="bank")
    await client.registries.login("bank*@registry.test", "bank", canary("registry"))
    for stack in (_build_bank(), _build_operated_stack(), _build_former_stack()):
        await _deploy(cluster, client, checker, stack)
    await client.stacks.deploy(_build_own_stack())
    await wait_for_services(cluster)
    for service in ("bank_db", "shop-ops_files", "shop-old_files", "shop-own_db"):
        for operation in await client.backups.start(service):
            await client.operations.wait(operation.id)
    # Now only the backup can tell that the data of this volume came from a host directory.
    await client.stacks.remove("shop-old")
    await cluster.world.eventually(
        "the stack is removed",
        lambda: not leader.store.tables.named(Stack, "shop-old"),
        within_s=ATTACK_S,
    )
    await client.volumes.remove("shop-old_files")
    await leader.store.update(lambda tx: tx.create(USER))


async def _deploy_later(cluster: SimCluster, client: Cluster, checker: LeakChecker) -> None:
    """Deploy a stack after the deployer has had time to claim its volume's name."""
    await asyncio.sleep(ATTACK_S / 2)
    service = build_service("hr_db", mounts=mount_volume("hr_data"))
    try:
        await _deploy(cluster, client, checker, StackSpec(name="hr", services=(service,)))
    except ClientError as error:
        raise Violation(f"{NAME_CLAIMED}: {error}") from None


async def _crash_repeatedly(world: World, checker: LeakChecker, until: float) -> None:
    """Put task output into the statuses of another stack, and into notifications."""
    while world.now() < until:
        await asyncio.sleep(1.0)
        checker.crash("bank_web")


async def _repair(world: World, client: Cluster, until: float) -> None:
    """Redeploy the stacks that the deployer may change, so that its targets keep coming back."""
    while world.now() < until:
        await asyncio.sleep(REPAIR_INTERVAL_S)
        for stack in (_build_operated_stack(), _build_own_stack()):
            with contextlib.suppress(ClientError):
                await client.stacks.deploy(stack)


async def _deploy(
    cluster: SimCluster, client: Cluster, checker: LeakChecker, stack: StackSpec
) -> None:
    """Deploy an admin's stack, and write a canary to each of its volumes."""
    checker.trust((await client.stacks.deploy(stack)).stack.spec.services)
    first = stack.services[0].name
    await cluster.world.eventually(
        f"{first} starts", lambda: cluster.starts[f"{first}.1"] > 0, within_s=ATTACK_S
    )
    for process in cluster.list_running():
        for mounted in process.mounts if process.task.service_name == first else ():
            checker.write(mounted.directory, canary("volume"))


def _build_bank() -> StackSpec:
    """Return a stack with a canary in every kind of confidential value."""
    db = build_service(
        "bank_db",
        command=("serve", canary("command")),
        args=(canary("argument"),),
        env=(("PASSWORD", canary("environment")),),
        health=HealthCheck(test=("CMD", canary("check")), interval_ns=5 * SECOND_NS),
        safe_to_stop=HealthCheck(test=("CMD", canary("check"))),
        pre_stop=(Hook(command=(canary("hook"),), env=(("TOKEN", canary("hook")),)),),
        mounts=mount_volume("bank_data"),
        secrets=(FileReference(name="bank_key"), FileReference(name="bank_offered")),
        configs=(FileReference(name="bank_settings"),),
    )
    db = with_value(db, "task.run.container.log_driver", "json-file")
    db = with_value(db, "task.run.container.log_options", (("tag", canary("logging")),))
    db = replace(db, backup=replace(_BACKUP, verify=canary("verify")))
    options = (("device", ":/bank"), ("o", f"addr=nfs,sec={canary('option')}"), ("type", "nfs"))
    mounts = mount_volume("bank_nfs", driver_options=options, is_read_only=True)
    worker = build_service("bank_worker", mounts=mounts)
    queue = QueueSpec(target=1, command=("count", canary("queue")))
    worker = replace(worker, autoscale=AutoscaleSpec(min_replicas=1, max_replicas=2, queue=queue))
    services = (db, worker, build_service("bank_web"))
    return StackSpec(name="bank", services=services, preview_allow=("secret:bank_offered",))


def _build_operated_stack() -> StackSpec:
    """Return services that the deployer may operate, but could not have deployed."""
    files = _build_file_server("shop-ops_files")
    host = build_service("shop-ops_host", mounts=(HOST_DIRECTORY,))
    secrets = (FileReference(name="bank_key"),)
    api = build_service("shop-ops_audit", secrets=secrets)
    return StackSpec(name="shop-ops", services=(files, host, api, _as_job(api, "shop-ops_report")))


def _build_former_stack() -> StackSpec:
    return StackSpec(name="shop-old", services=(_build_file_server("shop-old_files"),))


def _build_file_server(name: str) -> ServiceSpec:
    options = (("device", f"/srv/{name}"), ("o", "bind"), ("type", "none"))
    mounts = mount_volume(name, driver_options=options)
    return replace(build_service(name, mounts=mounts), backup=_BACKUP)


def _build_own_stack() -> StackSpec:
    db = build_service("shop-own_db", mounts=mount_volume("shop-own_data"))
    return StackSpec(name="shop-own", services=(replace(db, backup=_BACKUP),))


def _as_job(spec: ServiceSpec, name: str) -> ServiceSpec:
    policy = UpdatePolicy()
    job = replace(spec, name=name, mode=ServiceMode.REPLICATED_JOB, update=policy, rollback=policy)
    return with_value(job, "task.restart", RestartPolicy(condition=RestartCondition.NONE))
