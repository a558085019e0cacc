"""A stack follows a repository while leaders crash, the Git server fails, and users interfere."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from skep.client import Cluster
from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.git import GitSource, GitState
from skep.domain.rows.nodes import Node
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec, UpdatePolicy
from skep.manager.controllers.git.core.repositories import CommitStack
from skep.manager.controllers.git.core.schedule import MAX_RETRY_S
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.stacks.core.following.status import evaluate_source
from tests.sim.checkers.git import GitChecker, mark_of
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.lifecycle import read_tables, write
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


class Team:
    """Pushes commits and runs commands, and tells the checker about them."""

    def __init__(
        self, cluster: SimCluster, client: Cluster, git: FakeRepositories, name: str = "shop"
    ) -> None:
        self.checker = GitChecker(lambda text: cluster.world.problem(f"violation: {text}"), name)
        self._name = name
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
                self._commit(self._stacks[git.heads[self._name]])
            case "rewind":
                before = git.heads[self._name]
                git.heads[self._name] = [commit for commit in self._stacks if commit != before][-1]
                self._note_move(before)
            case "manual":
                response = await self._client.stacks.deploy(self._build_stack(None))
                self.checker.manual_revision = response.stack.revision
            case "request":
                self.checker.manual_revision = 0
                await write(self._cluster, self._request_deploy)
            case "outage" | "recovery":
                git.error = "connection refused" if step == "outage" else ""
            case "wait":
                await asyncio.sleep(8.0)

    async def start(self) -> None:
        """Push the first commit, follow the repository, and wait for the deploy."""
        self.push()
        await write(self._cluster, partial(self._git.follow, name=self._name))
        await self.wait_until_deployed()

    async def request_poll(self) -> None:
        """Call the webhook."""
        await write(self._cluster, partial(request_poll, name=self._name))

    def _request_deploy(self, tx: Transaction) -> None:
        # A write that is repeated after a lost response is another request.
        self.checker.allowed[self.checker.marks[self._git.heads[self._name]]] += 1
        self._git.follow(tx, self._name)

    def check(self) -> None:
        """Check the leader's state."""
        if leader := self._cluster.leader():
            self.checker.check(leader.store.tables, leader.store.version, leader.store.wall_ns)

    async def wait_until_deployed(self) -> None:
        def is_deployed() -> bool:
            leader = self._cluster.leader()
            if leader is None or not (source := leader.store.tables.get(GitSource, self._name)):
                return False
            result = evaluate_source(leader.store.tables, source, leader.store.wall_ns)
            return (result.state, result.commit) == (
                GitState.FOLLOWING,
                self._git.heads[self._name],
            )

        what = "the latest commit is deployed"
        await self._cluster.world.eventually(what, is_deployed, within_s=WITHIN_S)

    def _build_stack(self, bad: Bad | None) -> StackSpec:
        self._count += 1
        spec = with_release(replace(SERVICE, name=f"{self._name}_web"), f"v{self._count}", bad)
        return StackSpec(name=self._name, services=(spec,))

    def _commit(self, stack: CommitStack) -> None:
        assert stack.spec is not None
        before, commit = self._git.heads.get(self._name, ""), self._git.push(stack, self._name)
        self._stacks[commit], self.checker.marks[commit] = stack, mark_of(stack.spec)
        self._note_move(before)

    def _note_move(self, before: str) -> None:
        mark = self.checker.marks[self._git.heads[self._name]]
        self.checker.allowed[mark] += mark != self.checker.marks.get(before)


async def _start(cluster: SimCluster, git: FakeRepositories) -> tuple[Cluster, Team]:
    client = await start_cluster(cluster)
    team = Team(cluster, client, git)
    await team.start()
    return client, team


async def following(world: World) -> None:
    """Run all episodes, and crash the leader in the middle of some deploys."""
    rng = world.rng("git")
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        cluster = SimCluster(world, workers=1)
        _, team = await _start(cluster, git := FakeRepositories(patch))
        cluster.after_commits(team.check)
        for step in (step for steps in rng.sample(EPISODES, len(EPISODES)) for step in steps):
            await team.act(step)
            await team.request_poll()
            # The deploy's transactions follow within milliseconds of the server's response.
            delay_s = git.delay_s + rng.uniform(-0.01, 0.05)
            if rng.random() < 0.2:
                await restart_leader(cluster, delay_s)
            else:
                await asyncio.sleep(rng.choice((delay_s, 1.5, 1.5)))
        await asyncio.sleep(3.0)
        team.push()
        await team.wait_until_deployed()


async def after_removal(world: World) -> None:
    """End a grant while a commit is being deployed. Nothing follows until it is confirmed."""

    def set_owner(owner: str, tx: Transaction) -> None:
        (source,) = tx.all(GitSource)
        tx.update(replace(source, owner=owner))

    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        cluster = SimCluster(world, workers=1)
        _, team = await _start(cluster, git := FakeRepositories(patch))
        cluster.after_commits(team.check)
        team.push()
        await team.request_poll()
        await asyncio.sleep(git.delay_s + world.rng("git").uniform(-0.01, 0.05))
        await write(cluster, partial(set_owner, "deployer removed"))
        (stack,) = read_tables(cluster).all(Stack)
        team.checker.manual_revision = stack.revision
        team.push()
        await team.request_poll()
        await restart_leader(cluster, 1.5)
        await asyncio.sleep(15.0)
        team.checker.manual_revision = 0
        await write(cluster, partial(set_owner, "admin admin"))
        await team.act("request")
        await team.wait_until_deployed()


async def after_revert(world: World) -> None:
    """Revert the managers, which must not deploy anything until an admin resumes the cluster."""
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        cluster = SimCluster(world, workers=1)
        client, team = await _start(cluster, FakeRepositories(patch))
        team.push()
        await team.request_poll()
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
