"""A stack follows a repository while leaders crash, the Git server fails, and users interfere."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

import pytest

from skep.client import Cluster
from skep.domain.base import SECOND_NS
from skep.domain.rows.git import GitSource, GitState
from skep.domain.rows.nodes import Node
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec, UpdatePolicy
from skep.errors import Retryable
from skep.manager.controllers.git.core.repositories import CommitStack
from skep.manager.controllers.git.core.schedule import MAX_RETRY_S
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.stacks.core.following.status import evaluate_source
from tests.sim.checkers.git import GitChecker, mark_of
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.cluster.reverts import revert, take_snapshot
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.notifications import restart_leader
from tests.sim.scenarios.updates import start_cluster
from tests.support.fake_repositories import FakeRepositories, request_poll

WITHIN_S = MAX_RETRY_S + 60.0
SERVICE = ServiceSpec(
    name="shop_web",
    task=TaskSpec(run=RunSpec(command=("serve",), user="nobody", stop_grace_ns=SECOND_NS)),
    update=UpdatePolicy(monitor_ns=SECOND_NS),
)
# Each seed runs these in another order. The steps of one entry stay together.
EPISODES = (
    ("good",),
    ("bad", "wait", "readme", "wait"),
    ("bad", "readme", "request", "good"),
    ("good", "rewind", "rewind"),
    ("manual", "good", "wait", "request"),
    ("good", "manual", "readme", "request"),
    ("outage", "good", "good", "recovery"),
)


class _Team:
    """Pushes commits and runs commands, and tells the checker about them."""

    def __init__(self, cluster: SimCluster, client: Cluster, git: FakeRepositories) -> None:
        self.checker = GitChecker(lambda text: cluster.world.problem(f"violation: {text}"))
        self._cluster, self._client, self._git = cluster, client, git
        self._stacks: dict[str, CommitStack] = {}
        self._count = 0

    def push(self, bad: Bad | None = None) -> None:
        self._commit(CommitStack(spec=self._build_stack(bad)))

    async def act(self, step: str) -> None:
        git = self._git
        match step:
            case "good" | "bad":
                self.push(Bad.CRASH if step == "bad" else None)
            case "readme":
                self._commit(self._stacks[git.heads["shop"]])
            case "rewind":
                before = git.heads["shop"]
                git.heads["shop"] = [commit for commit in self._stacks if commit != before][-1]
                self._note_move(before)
            case "manual":
                response = await self._client.stacks.deploy(self._build_stack(None))
                self.checker.manual_revision = response.stack.revision
            case "request":
                self.checker.manual_revision = 0
                self.checker.allowed[self.checker.marks[git.heads["shop"]]] += 1
                await self.write(git.follow)
            case "outage" | "recovery":
                git.error = "connection refused" if step == "outage" else ""
            case "wait":
                await asyncio.sleep(8.0)

    async def write(self, change: Callable[[Transaction], None]) -> None:
        while True:
            with suppress(Retryable):
                if leader := self._cluster.leader():
                    return await leader.store.update(change)
            await asyncio.sleep(0.2)

    async def wait_until_deployed(self) -> None:
        def is_deployed() -> bool:
            leader = self._cluster.leader()
            if leader is None or not (source := leader.store.tables.get(GitSource, "shop")):
                return False
            result = evaluate_source(leader.store.tables, source, leader.store.wall_ns)
            return (result.state, result.commit) == (GitState.FOLLOWING, self._git.heads["shop"])

        what = "the latest commit is deployed"
        await self._cluster.world.eventually(what, is_deployed, within_s=WITHIN_S)

    def _build_stack(self, bad: Bad | None) -> StackSpec:
        self._count += 1
        return StackSpec(name="shop", services=(with_release(SERVICE, f"v{self._count}", bad),))

    def _commit(self, stack: CommitStack) -> None:
        assert stack.spec is not None
        before, commit = self._git.heads.get("shop", ""), self._git.push(stack)
        self._stacks[commit], self.checker.marks[commit] = stack, mark_of(stack.spec)
        self._note_move(before)

    def _note_move(self, before: str) -> None:
        mark = self.checker.marks[self._git.heads["shop"]]
        self.checker.allowed[mark] += mark != self.checker.marks.get(before)


async def _start(cluster: SimCluster, git: FakeRepositories) -> tuple[Cluster, _Team]:
    client = await start_cluster(cluster)
    team = _Team(cluster, client, git)
    team.push()
    await team.write(git.follow)
    await team.wait_until_deployed()
    return client, team


async def following(world: World) -> None:
    """Run all episodes, and crash the leader in the middle of some deploys."""
    rng = world.rng("git")
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        cluster = SimCluster(world, workers=1)
        _, team = await _start(cluster, git := FakeRepositories(patch))
        world.always(lambda: _check(cluster, team.checker))
        for step in (step for steps in rng.sample(EPISODES, len(EPISODES)) for step in steps):
            await team.act(step)
            await team.write(request_poll)
            # The deploy's transactions follow within milliseconds of the server's response.
            delay_s = git.delay_s + rng.uniform(-0.01, 0.05)
            if rng.random() < 0.2:
                await restart_leader(cluster, delay_s)
            else:
                await asyncio.sleep(rng.choice((delay_s, 1.5, 1.5)))
        await asyncio.sleep(3.0)
        team.push()
        await team.wait_until_deployed()


def _check(cluster: SimCluster, checker: GitChecker) -> None:
    if leader := cluster.leader():
        checker.check(leader.store.tables, leader.store.version, leader.store.wall_ns)


async def after_revert(world: World) -> None:
    """Revert the managers, which must not deploy anything until an admin resumes the cluster."""
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        cluster = SimCluster(world, workers=1)
        client, team = await _start(cluster, FakeRepositories(patch))
        team.push()
        await team.write(request_poll)
        snapshot = take_snapshot(cluster)
        await team.wait_until_deployed()
        # The managers have a commit to deploy before they can learn that they were reverted.
        cluster.workers[0].agent.pause()
        revert(cluster, snapshot)
        await asyncio.sleep(3.0)
        cluster.workers[0].agent.resume()
        await asyncio.sleep(15.0)
        tables = read_tables(cluster)
        stack = tables.named(Stack, "shop")
        if stack is None or stack.revision != 1:
            raise Violation("a commit is deployed before the cluster is resumed")
        assert any(node.is_ahead for node in tables.all(Node))
        await client.recovery.resume(force=True)
        await team.wait_until_deployed()
