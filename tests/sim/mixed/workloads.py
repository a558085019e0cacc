"""Adapts the workload of each feature's scenario to the phases of a `Stage`."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from skep.client import FailedPrecondition, NotFound, connect
from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.identity import Role
from skep.domain.logs import LogFilter
from skep.domain.messages.session import NodeDirective
from skep.domain.options.option import with_value
from skep.domain.rows.nodes import Availability, Node, NodeDescription
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.rows.users import Quota
from skep.domain.spec.jobs import JobStatus, Overlap
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import NetworkSpec
from skep.manager.controllers.notifications.actor import MAX_RETRY_S
from skep.manager.controllers.notifications.adapters import sender
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from skep.manager.workloads.images.core import checks
from skep.runtime.env import Env
from skep.worker.agent.agent import Agent
from tests.sim.checkers.budgets import MemberModel
from tests.sim.checkers.devices import DeviceModel
from tests.sim.cluster.cluster import run_operator
from tests.sim.cluster.lifecycle import read_tables, write
from tests.sim.cluster.logs import SimLogs
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.operator_data import DataOperator
from tests.sim.cluster.operator_services import BAD_MANIFEST
from tests.sim.environment.world import Violation
from tests.sim.hostile.deployer import USER
from tests.sim.mixed.features import RETAINED_LOG
from tests.sim.mixed.stage import Stage
from tests.sim.operations.scene import DESTINATION, STACK, TARGETS, build_specs
from tests.sim.scenarios import (
    affinity,
    auto_updates,
    budgets,
    devices,
    git,
    jobs,
    previews,
    stacks,
    storms,
    turns,
)
from tests.sim.scenarios.data import repair_databases
from tests.sim.scenarios.group_storm import GroupOperator
from tests.sim.scenarios.hostile import write_user
from tests.sim.scenarios.image_copies import Images
from tests.sim.scenarios.operation_storm import request_operation
from tests.sim.scenarios.traffic_storm import TrafficOperator, add_traffic
from tests.sim.scenarios.undecided import ReleaseOperator
from tests.support.fake_repositories import FakeRepositories
from tests.support.inbox import URL, Inbox

WITHIN_S = storms.CONVERGED_WITHIN_S + stacks.STEADY_WITHIN_S
# After a fault, the managers' view of a machine is current again once its agent has reconnected.
RECONNECTED_S = 20.0
_OPERATOR_NAMES = re.compile(r"[sn]\d+|stack_.*")


async def run_services(stage: Stage) -> None:
    """Change services, networks, configs and secrets, with an exact model of the result."""
    await stage.boot()
    operator = await run_operator(stage.cluster, await stage.storm(), "services")
    operator.has_hooks = stage.world.rng("hooks").random() < 0.3
    operator.is_foreign = lambda name: not _OPERATOR_NAMES.fullmatch(name)
    await asyncio.sleep(stage.until - stage.world.now())
    await stage.repair()
    await _wait_for_none(stage, lambda: storms.list_operator_problems(stage.cluster, operator))


async def run_data(stage: Stage) -> None:
    """Rename, scale and replace databases with every kind of storage."""
    operator = DataOperator(stage.cluster, await stage.boot())
    await operator.run(await stage.storm())
    await stage.repair()
    await repair_databases(stage.cluster, operator)


async def run_groups(stage: Stage) -> None:
    """Operate services that share namespaces, and move the volumes of all workloads."""
    operator = GroupOperator(stage.cluster, await stage.boot(), stage.world.rng("groups"))
    await operator.deploy()
    await operator.run(await stage.storm())
    await stage.repair()
    await operator.repair(WITHIN_S)


async def run_traffic(stage: Stage) -> None:
    """Run canaries, autoscaling and scale to zero in one stack, with scheduled rebalancing."""
    load = add_traffic(stage.cluster)
    operator = TrafficOperator(stage.cluster, await stage.boot(), load)
    await operator.deploy()
    await stage.repeat(operator.act, operator.rng, 0.1)
    operator.reset_load()
    await operator.settle()
    await operator.verify()


async def run_releases(stage: Stage) -> None:
    """Overlap deploys, promotions, aborts and rollbacks in one stack."""
    rng = stage.world.rng("undecided")
    operator = ReleaseOperator(stage.cluster, await stage.boot(), rng)
    await operator.release_all()
    await stage.repeat(operator.act, rng, 4.0)
    await operator.release_all()


async def run_users(stage: Stage) -> None:
    """Release a stack with a migration as a deployer, whom an admin limits and removes."""
    cluster, world, name = stage.cluster, stage.world, "shop2"
    admin, rng, numbers = await stage.boot(), world.rng("users"), itertools.count()
    await write_user(cluster)
    identity = world.network.identity(USER.id)
    identity.identity = replace(identity.identity, role=Role.DEPLOYER, name=USER.id)
    client = connect(cluster.control_addresses, env=world.node(USER.id).boot())

    async def release(*, can_fail: bool) -> None:
        spec = stacks.draw_release(rng, next(numbers), can_fail=can_fail, prefix=f"{name}_")
        services = tuple(with_value(row, "task.run.user", "nobody") for row in spec.services)
        await client.stacks.deploy(replace(spec, services=services))

    async def act() -> None:
        match rng.choice(("release", "release", "release", "limit", "remove", "restore")):
            case "release":
                await release(can_fail=True)
            case "limit":
                await admin.users.set_quota(USER.id, Quota(tasks=rng.choice((1, 20))))
            case "remove":
                await admin.users.remove(USER.id)
                await asyncio.sleep(rng.uniform(1.0, 4.0))
                await write_user(cluster)
            case "restore":
                await admin.users.set_quota(USER.id, Quota())

    await release(can_fail=False)
    await stacks.wait_for_update(world, cluster, name)
    await stage.repeat(act, rng, 5.0)
    await write_user(cluster)
    await admin.users.set_quota(USER.id, Quota())
    await stacks.wait_for_watches(world, cluster, name)
    await release(can_fail=False)
    await stacks.wait_for_success(world, cluster, name)


async def run_jobs(stage: Stage) -> None:
    """Change and interrupt exclusive jobs, next to jobs on a schedule."""
    cluster, world, client = stage.cluster, stage.world, await stage.boot()
    stoppable = cluster.stopped_by_users = set()
    cluster.checker.observers.append(partial(_add_stoppable_jobs, stoppable))
    caller = await turns.create_jobs(cluster)
    scheduled = [jobs.build_job(number) for number in range(len(Overlap))]
    for spec in scheduled:
        await client.services.create(spec)
    until = await stage.storm()
    await asyncio.gather(
        turns.change_jobs(world, caller, until), turns.interfere(cluster, caller, stoppable, until)
    )
    await stage.repair()
    await turns.finish_jobs(cluster, caller)
    for spec in scheduled:
        service = (await client.services.get(spec.name)).service
        jobs.check_runs(world, service, service.job or JobStatus())
        await client.services.remove(spec.name)


async def run_members(stage: Stage) -> None:
    """Disrupt a clustered application, which must stay within its disruption budget."""
    rng, world = stage.world.rng("budget rounds"), stage.world
    layout = rng.choice(budgets.RANDOM_LAYOUTS)
    model = MemberModel(stage.cluster, layout.services * layout.replicas, layout.max_unavailable)
    model.is_uncertain = lambda worker: world.now() - worker.reachable_since < RECONNECTED_S
    operator = budgets.MemberOperator(stage.cluster, await stage.boot(), model, layout)

    async def act() -> None:
        await operator.request(rng.choice(budgets.RANDOM_OPERATIONS))
        await asyncio.sleep(rng.uniform(0.0, 5.0))
        await operator.activate()

    await operator.deploy()
    await world.eventually("the members start", model.is_settled, within_s=WITHIN_S)
    await stage.repeat(act, rng, 6.0)
    await stacks.wait_for_update(world, stage.cluster, budgets.STACK)
    await operator.deploy()
    await stacks.wait_for_success(world, stage.cluster, budgets.STACK)
    await world.eventually("all members are available", model.is_settled, within_s=WITHIN_S)


async def run_operations(stage: Stage) -> None:
    """Start and cancel operations of every kind, on nodes that all workloads use."""
    client, scene, rng = await stage.boot(), stage.scene, stage.world.rng("operations")
    await write(stage.cluster, lambda tx: tx.create(DESTINATION))
    has_groups, requests = rng.random() < 0.5, stage.requests
    for home in sorted({target.node for target in TARGETS}):
        scene.specs |= build_specs(home, has_groups=has_groups)
    await scene.deploy(scene.specs)
    await client.stacks.wait(STACK, timeout_s=WITHIN_S)
    for operation in await client.backups.start():
        await client.operations.wait(operation.id)

    async def act() -> None:
        requests.append(scene.spawn(request_operation(scene, len(requests))))

    await stage.repeat(act, rng, rng.choice((1.0, 3.0)))
    await _wait_for_none(stage, lambda: [*filter(None, [scene.find_leftover()])])


async def run_affinity(stage: Stage) -> None:
    """Change services with affinity rules."""
    rng, shop = stage.world.rng("affinity storm"), affinity.Shop(stage.cluster, await stage.boot())
    await affinity.deploy_first(shop, rng)
    await stage.repeat(partial(affinity.act, shop), rng, 4.0)
    await affinity.deploy_last(shop)


async def run_devices(stage: Stage) -> None:
    """Compete for too few cards."""
    cluster, rng = stage.cluster, stage.world.rng("devices")
    model = DeviceModel(cluster, *(rng.randint(1, 3) for _ in cluster.workers))
    client = await stage.boot()
    await stage.repeat(partial(devices.operate, cluster, client, model, rng), rng, 2.0)
    await devices.use_all_cards(cluster, client, model)
    await client.services.remove("last")


async def run_previews(stage: Stage) -> None:
    """Deploy previews of the other workloads' stacks, and try to break their isolation."""
    client, rng, numbers = await stage.boot(), stage.world.rng("previews"), itertools.count(1)
    await client.networks.create(NetworkSpec(name="proxy"))
    await client.stacks.deploy(previews.build_stack("mall"))

    async def act() -> None:
        production = rng.choice([row.name for row in await client.stacks.list() if not row.preview])
        preview = PreviewSpec(
            stack=production, name=f"pr-{next(numbers)}", allow=("network:proxy",)
        )
        stack = previews.build_stack(f"{production}-{preview.name}")
        await client.stacks.deploy(stack, lifetime_s=rng.uniform(2.0, 30.0), preview=preview)
        await asyncio.sleep(rng.uniform(0.0, 5.0))
        (spec,) = stack.services
        with contextlib.suppress(FailedPrecondition, NotFound):
            await client.services.update(spec.name, spec)
        previews.check_isolation(read_tables(stage.cluster), spec.name)

    def list_previews() -> list[str]:
        return [row.name for row in read_tables(stage.cluster).all(Stack) if row.preview]

    await stage.repeat(act, rng, 6.0)
    await act()
    await _wait_for_none(stage, lambda: [f"{name} has not expired" for name in list_previews()])


async def run_images(stage: Stage) -> None:
    """Follow a tag that moves between good and bad images, which nodes copy to each other."""
    cluster, rng, registry = stage.cluster, stage.world.rng("images"), auto_updates.Registry()
    interval_ns = auto_updates.CHECK_INTERVAL_S * SECOND_NS
    stage.patch.setattr(checks, "AUTO_UPDATE_INTERVAL_NS", interval_ns)
    images, numbers = Images(cluster), itertools.count()

    def keep_copies(worker: Worker, _: Agent) -> None:
        directed = worker.directed

        def apply(directive: NodeDirective) -> None:
            directed(directive)
            images.keep(worker, directive)

        worker.directed = apply

    for worker in cluster.workers:
        worker.resolver, worker.check_image = registry, registry.check
        _call_with_each_agent(worker, keep_copies)
    client = await stage.boot()
    auto_updates.attach_checker(cluster)

    async def act() -> None:
        if rng.random() < 0.3:
            await auto_updates.start_deploy(client, next(numbers), watch_s=10)
        else:
            registry.push(rng.choice((BAD_MANIFEST, f"sha256:{rng.getrandbits(256):064x}")))

    await auto_updates.start_deploy(client, next(numbers), watch_s=10)
    await stacks.wait_for_update(stage.world, cluster, auto_updates.STACK)
    await client.services.scale(auto_updates.WEB, 2)
    await stage.repeat(act, rng, 12.0)
    registry.push(auto_updates.FIXED)
    await stacks.wait_for_update(stage.world, cluster, auto_updates.STACK)
    stack = read_tables(cluster).named(Stack, auto_updates.STACK)
    update = stack.update if stack else None
    if not cluster.is_calm and update and update.state is UpdateState.ROLLBACK_PAUSED:
        # A fault has failed a rollback too. Image updates leave the next decision to a user.
        await auto_updates.start_deploy(client, next(numbers), watch_s=10)
    await stage.world.eventually(
        "the fix is released",
        partial(auto_updates.is_fixed, cluster),
        within_s=auto_updates.RELEASED_WITHIN_S,
    )


async def run_git(stage: Stage) -> None:
    """Follow a repository with good and bad commits, outages and manual deploys."""
    repositories, rng = FakeRepositories(stage.patch), stage.world.rng("git")
    team = git.Team(stage.cluster, await stage.boot(), repositories, "wiki")

    async def act() -> None:
        for step in rng.choice(git.EPISODES):
            await team.act(step)
            await team.request_poll()
            await asyncio.sleep(rng.uniform(0.0, 2.0))

    await team.start()
    stage.cluster.after_commits(team.check)
    await stage.repeat(act, rng, 3.0)
    for step in ("recovery", "good", "request"):
        await team.act(step)
    await team.wait_until_deployed()


async def run_notifications(stage: Stage) -> None:
    """Report the other workloads' incidents. An unreliable channel must get all of them too."""
    inbox, rng = Inbox(), stage.world.rng("notifications")
    stage.patch.setattr(sender, "send", inbox.send)
    client = await stage.boot()
    for name in ("webhook", "flaky"):
        await client.notifications.add(f"{URL}/{name}", name=name)

    async def act() -> None:
        inbox.broken ^= {"flaky"}

    def list_differences() -> list[str]:
        ids = ([*dict.fromkeys(row.id for row in inbox.messages[n])] for n in ("webhook", "flaky"))
        webhook, flaky = ids
        return [] if webhook == flaky else [f"the channels have received {webhook} and {flaky}"]

    await stage.repeat(act, rng, 10.0)
    inbox.broken.clear()
    await _wait_for_none(stage, list_differences, WITHIN_S + MAX_RETRY_S)


async def run_logs(stage: Stage) -> None:
    """Give all tasks a log. A node may retain it, intact, only while its owner exists."""
    agents: dict[Worker, Agent] = {}
    for worker in stage.cluster.workers:
        worker.host.logs = SimLogs()
        _call_with_each_agent(worker, agents.__setitem__)
    await stage.boot()
    await asyncio.sleep(await stage.storm() - stage.world.now())
    await stage.repair()
    tables = read_tables(stage.cluster)
    owners = {row.id for kind in (Stack, Service) for row in tables.all(kind)}
    stores = [agent.retained_logs.store for agent in agents.values()]
    removed = {id_ for store in stores for id_ in await store.list_owners()} - owners
    deadline = stage.world.now() + WITHIN_S
    for store in stores:
        while left := removed.intersection(await store.list_owners()):
            if stage.world.now() > deadline:
                raise Violation(f"the logs of removed owners are still retained: {sorted(left)}")
            await asyncio.sleep(storms.POLL_INTERVAL_S)
        for log in await store.list_logs(await store.list_owners()):
            reader = await store.open(log.origin.task_id, LogFilter())
            lines = [line.text for line in (await reader.read()).lines]
            reader.close()
            if lines != [log.origin.task_id.encode()]:
                raise Violation(f"the retained log of {log.origin.task_id} is {lines}")
            stage.world.trace.features[RETAINED_LOG] += 1


def _add_stoppable_jobs(ids: set[TaskId], changes: Sequence[Change], tables: Tables) -> None:
    """Record the tasks that managers may stop, for other workloads and for their operations."""
    for task in (change.row for change in changes if isinstance(change.row, Task)):
        node = tables.get(Node, task.node_id or "")
        is_removed = task.node_id is not None and node is None
        is_drained = node is not None and node.availability is Availability.DRAIN
        is_overdue = node and is_drained and (node.jobs_end_at_ns or 0) <= task.updated_at_ns
        if task.service_name not in turns.NAMES or is_removed or is_overdue:
            ids.add(task.id)


def _call_with_each_agent(worker: Worker, call: Callable[[Worker, Agent], None]) -> None:
    equip = worker.equip

    def equip_and_call(env: Env, agent: Agent, description: NodeDescription) -> None:
        equip(env, agent, description)
        call(worker, agent)

    worker.equip = equip_and_call


async def _wait_for_none(
    stage: Stage, list_problems: Callable[[], list[str]], within_s: float = WITHIN_S
) -> None:
    deadline = stage.world.now() + within_s
    while problems := list_problems():
        if stage.world.now() > deadline:
            raise Violation(f"not within {within_s} s: {'; '.join(problems[:8])}")
        await asyncio.sleep(storms.POLL_INTERVAL_S)


WORKLOADS: dict[str, Callable[[Stage], Awaitable[None]]] = {
    "services": run_services,
    "data": run_data,
    "groups": run_groups,
    "traffic": run_traffic,
    "releases": run_releases,
    "users": run_users,
    "jobs": run_jobs,
    "members": run_members,
    "operations": run_operations,
    "affinity": run_affinity,
    "devices": run_devices,
    "previews": run_previews,
    "images": run_images,
    "git": run_git,
    "notifications": run_notifications,
    "logs": run_logs,
}
