"""Real managers and scripted workers in a simulated world that synchronous code can drive."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import random
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from skep.api import codec
from skep.domain.base import SECOND_NS, NodeId, Struct, replace
from skep.domain.identity import Caller, Identity
from skep.domain.rows.authority import Authority
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Network, Object, Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.rows.users import User
from skep.identity import authority
from skep.manager.cluster.leader.bootstrap import ManagerConfig
from skep.manager.database.raft.core.members import Member, sorted_members
from skep.manager.database.raft.core.model import RemovedFromCluster, Settings
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.server.node import ManagerNode
from skep.runtime.env import Channel, Env, RandomIds
from tests.sim.environment.identities import CLUSTER, FAR_NS
from tests.sim.environment.loop import START_S, SimulatedLoop
from tests.sim.environment.network import EPOCH_NS
from tests.sim.environment.world import World
from tests.sim.scenarios.history import MemoryDisk
from tests.support.inprocess.agents import Agent, Agents
from tests.support.inprocess.transport import FaultyTransport, InProcessEnv, VirtualClock

T = TypeVar("T")
R = TypeVar("R", bound=Struct)
Row = TypeVar("Row", bound=Object)

M1, M2, M3 = ADDRESSES = ("127.32.0.1:4000", "127.32.0.2:4000", "127.32.0.3:4000")
WORKERS = ("w1", "w2", "w3")
RELEASE = "1.2"
SEED = 0
# The cluster has settled when nothing was written for this long. Crash loops never do.
QUIET_S = 0.06
SETTLE_ROUNDS = 15
CALL_DEADLINE_S = 10.0
# Idle virtual time costs CPU mostly in Raft's timers, so they are slower than in production.
SLOW_RAFT = Settings(heartbeat_s=1.0, election_min_s=5.0, election_max_s=6.0, leader_fallback_s=9.0)
FAST_RAFT = Settings()


class InProcessCluster:
    """A manager, m1, and three workers, w1 to w3. A node's ID is its name followed by "-id".

    The cluster starts on first use, so tests that never reach it pay nothing. Every address in
    `ADDRESSES` leads to m1, unless `start` is called with more managers.
    """

    def __init__(self) -> None:
        self.agents = Agents()
        self.clock = VirtualClock(self)
        self.transport = FaultyTransport(self)
        self.env = InProcessEnv(self.clock, RandomIds(random.Random("client")), self.transport)
        self.started_at_ns = time.time_ns()
        """The initial wall time of the cluster. Tests may set it before the cluster starts."""
        self.managers: dict[str, ManagerNode] = {}
        """The managers by control address."""
        self.is_running = False
        self._loop = SimulatedLoop(SEED)
        self._lock = threading.Lock()
        self._context = contextvars.Context()
        self._world: World
        self._client: Env
        self._addresses: tuple[str, ...] = ()
        self._frozen: list[str] = []
        self._databases = contextlib.ExitStack()

    # Lifecycle

    def start(self, managers: int = 1) -> None:
        """Start the cluster, and wait until m1 is the leader and all workers are ready."""
        assert not self.is_running, "the cluster is already running"
        self.is_running = True
        self.run(self._boot(managers))

    def close(self) -> None:
        """Stop the cluster. Fails if a manager or an agent raised an unexpected exception."""
        problems = self._world.problems() if self.is_running else []
        self.is_running = False
        self._enter(self._loop.dispose)
        self._databases.close()
        assert not problems, "\n".join(problems)

    async def _boot(self, count: int) -> None:
        world = self._world = World(SEED)
        addresses = self._addresses = ADDRESSES[:count]
        members = sorted_members(
            Member(n, f"127.32.0.{n}:4001", True, f"m{n}-id", f"m{n}", address)
            for n, address in enumerate(addresses, start=1)
        )
        for member in members.members:
            config = ManagerConfig(
                CLUSTER,
                NodeId(member.node_id),
                32,
                member.raft_id,
                members,
                authority=_authority(),
                release=RELEASE,
                is_local=True,
            )
            # The shorter election timeout makes m1 the first leader.
            settings = FAST_RAFT if count > 1 and member.raft_id == 1 else SLOW_RAFT
            run = functools.partial(self._run_manager, member.control_address, config, settings)
            self._boot_node(member.name, run)
        await self._poll(lambda: M1 in self.managers)
        for member in members.members:
            await self._poll(functools.partial(self._is_ready, NodeId(member.node_id)))
        for number, name in enumerate(WORKERS, start=1):
            agent = Agent(self.agents, name, f"127.32.0.{number + 3}", addresses)
            self.agents.by_name[name] = agent
            self._boot_node(name, agent.run)
            await self._poll(functools.partial(self._is_ready, agent.node_id))
        self._client = world.node("client").boot()
        await self._settle()

    def start_agent(self, manager: str) -> None:
        """Make a manager run tasks. `kill_node` then kills its agent too."""
        node = self.node(manager)
        agent = Agent(self.agents, manager, node.description.address, self._addresses)
        self.agents.by_name[manager] = agent

        async def boot() -> None:
            self._boot_node(_agent_process(manager), agent.run, agent.node_id)

        self.run(boot())
        self.wait_until(lambda: self.node(manager).runs_tasks)

    def _boot_node(
        self, name: str, main: Callable[[Env], Coroutine[Any, Any, None]], node_id: str = ""
    ) -> None:
        node = self._world.node(name, main)
        node.wall_offset_s = (self.started_at_ns - EPOCH_NS) / SECOND_NS - START_S
        credentials = self._world.network.identity(name)
        credentials.identity = replace(credentials.identity, name=node_id or f"{name}-id")
        node.boot()

    async def _run_manager(
        self, address: str, config: ManagerConfig, settings: Settings, env: Env
    ) -> None:
        fatal: asyncio.Future[BaseException] = asyncio.Future()
        history = MemoryDisk()
        self._databases.callback(history.database.close)
        node = ManagerNode(
            env,
            env.transport,
            config,
            settings=settings,
            history=history,
            on_fatal=fatal.set_result,
        )
        await node.start()
        self.managers[address] = node
        error = await fatal
        del self.managers[address]
        if not isinstance(error, RemovedFromCluster):
            raise error

    def _is_ready(self, node_id: NodeId) -> bool:
        node = self.tables.get(Node, node_id)
        return node is not None and node.state is NodeState.READY

    # Time

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the cluster's loop, and the cluster along with it."""
        self._ensure_started()
        return self._enter(lambda: self._loop.run_until_complete(coroutine))

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Start a background task on the cluster's loop."""
        self._enter(lambda: self._client.spawn("background", coroutine))

    def _enter(self, function: Callable[[], T]) -> T:
        """Call a function that uses the cluster's loop, while the caller's loop is suspended.

        A dedicated thread would isolate the loops too, but switching to it for every call is slow.
        """
        loop = asyncio._get_running_loop()
        task = loop and asyncio.current_task(loop)
        with self._lock, contextlib.ExitStack() as stack:
            if loop and task:
                asyncio._leave_task(loop, task)
                stack.callback(asyncio._enter_task, loop, task)
            asyncio._set_running_loop(None)
            stack.callback(asyncio._set_running_loop, loop)
            return self._context.run(function)

    def now(self) -> float:
        """Return the virtual monotonic time, in seconds."""
        self._ensure_started()
        return self._loop.time()

    def wall_ns(self) -> int:
        """Return the virtual wall time."""
        return self.started_at_ns + int((self.now() - START_S) * SECOND_NS)

    def advance(self, seconds: float) -> None:
        """Run the cluster for a span of virtual time."""
        if seconds > 0:
            self.run(asyncio.sleep(seconds))

    def settle(self) -> None:
        """Let the cluster finish everything that does not wait for a delay or a monitor period."""
        self.run(self._settle())

    async def _settle(self) -> None:
        for _ in range(SETTLE_ROUNDS):
            version = self.version
            await asyncio.sleep(QUIET_S)
            if self.version == version:
                return

    def wait_until(self, condition: Callable[[], object], timeout_s: float = 120.0) -> None:
        """Run the cluster until a condition holds. The condition must only read state."""
        self.run(self._poll(condition, timeout_s))

    async def _poll(self, condition: Callable[[], object], timeout_s: float = 120.0) -> None:
        await self._world.eventually("the condition", lambda: bool(condition()), within_s=timeout_s)

    def _ensure_started(self) -> None:
        if not self.is_running:
            assert not self._loop.is_closed(), "the cluster is closed"
            self.start()

    # API

    def channel(self, address: str) -> Channel:
        """Return a fault-free channel to a manager, for use on the cluster's loop."""
        self._ensure_started()
        return self._client.transport.channel(address if address in self._addresses else M1)

    def call(
        self, method: str, request: Struct, response_type: type[R], service: str = "Control"
    ) -> R:
        """Call the API, bypassing `transport`. Raises CallError."""
        name, data = f"skep.v1.{service}/{method}", codec.encode(request)
        response = self.run(self.channel(M1).call(name, data, deadline_s=CALL_DEADLINE_S))
        return codec.decode(response_type, response)

    def act_as(self, name: str) -> None:
        """Make all further calls as an existing user, instead of as the first administrator."""
        user = self.tables.get(User, name)
        assert user is not None, f"no such user: {name}"
        identity = Identity(cluster_id=CLUSTER, role=user.role.certificate_role, name=name)
        serial = user.serials[-1] if user.serials else ""
        caller = Caller(identity=identity, serial=serial, expires_at_ns=FAR_NS)
        credentials = self._world.network.identity("client")
        credentials.caller = lambda method, wall_ns: caller  # type: ignore[method-assign]

    # Reading the store

    @property
    def leader(self) -> ManagerNode:
        """The manager that is the leader, or any manager if there is none."""
        self._ensure_started()
        leaders = (node for node in self.managers.values() if node.raft.is_leader)
        return next(leaders, None) or next(iter(self.managers.values()))

    @property
    def tables(self) -> Tables:
        """The leader's committed state."""
        return self.leader.store.tables

    @property
    def version(self) -> int:
        """The version of the leader's store."""
        return self.leader.store.version

    def all(self, kind: type[Row]) -> list[Row]:
        """Return all rows of a kind."""
        return list(self.tables.all(kind))

    def node(self, name: str) -> Node:
        """Return a node by name."""
        return self._named(Node, name)

    def service(self, name: str) -> Service:
        """Return a service by name."""
        return self._named(Service, name)

    def stack(self, name: str) -> Stack:
        """Return a stack by name."""
        return self._named(Stack, name)

    def network(self, name: str) -> Network:
        """Return a network by name."""
        return self._named(Network, name)

    def tasks(self, service: str) -> list[Task]:
        """Return the tasks of a service, ordered by slot and then by age."""
        tasks = self.tables.tasks_of_service(self.service(service).id)
        return sorted(tasks, key=lambda task: (task.slot, task.created_at_ns))

    def task(self, name: str) -> Task:
        """Return the latest task of a slot, such as "web.1"."""
        return [task for task in self.tasks(name.rpartition(".")[0]) if task.name == name][-1]

    def _named(self, kind: type[Row], name: str) -> Row:
        row = self.tables.named(kind, name)
        assert row is not None, f"no such {kind.__name__.lower()}: {name}"
        return row

    # Workers

    def report(self, task: Task, state: TaskState | None = None, **status: Any) -> Task:
        """Make a task's agent report a state or other fields of `TaskStatus`; return the task."""
        if state is not None:
            status["state"] = state
        (agent,) = (a for a in self.agents.by_name.values() if a.node_id == task.node_id)
        agent.report(task.id, **status)
        self.settle()
        return self.tables.get(Task, task.id) or task

    def kill_node(self, name: str, *, wait: bool = True) -> None:
        """Kill a worker or a manager. With `wait`, run until its node is marked as down."""
        self._ensure_started()
        self._world.nodes[name].crash()
        if agent := self._world.nodes.get(_agent_process(name)):
            agent.crash()
        self.managers.pop(self.node(name).control_address, None)
        self.settle()
        if wait:
            self.wait_until(lambda: self.node(name).state is NodeState.DOWN)

    def hang_node(self, name: str) -> None:
        """Suspend a worker or a manager. Calls to it time out instead of being refused."""
        self._ensure_started()
        self._world.nodes[name].pause()

    # Writing to the store

    def freeze(self) -> None:
        """Stop the agents and reconcilers, so that only API calls and `put` change rows."""
        self.agents.is_frozen = True
        supervisor = self.leader.components._supervisor
        assert supervisor is not None
        for name in [name for name in supervisor._tasks if name != "dispatcher"]:
            supervisor._tasks.pop(name).cancel()
            self._frozen.append(name)
        self.advance(1e-6)

    def thaw(self) -> None:
        """Undo `freeze`."""
        supervisor = self.leader.components._supervisor
        assert supervisor is not None
        for child in supervisor._children:
            if child.name in self._frozen:
                work = supervisor._supervise(child)
                supervisor._tasks[child.name] = supervisor._env.spawn(child.name, work)
        self._frozen.clear()
        self.agents.is_frozen = False
        self.agents.sync()
        self.settle()

    def write(self, change: Callable[[Transaction], T]) -> T:
        """Commit a transaction to the store, bypassing the API."""
        return self.run(self.leader.store.update(change))

    def put(self, row: Row, **fields: Any) -> Row:
        """Create or overwrite a row, with `fields` replaced, and return the stored row."""
        row = replace(row, **fields)
        exists = self.tables.get(type(row), row.id) is not None
        self.write(lambda tx: tx.update(row) if exists else tx.create(row))
        return self.tables.get(type(row), row.id) or row

    def delete(self, row: Object) -> None:
        """Delete a row."""
        self.write(lambda tx: tx.remove(type(row), row.id))


@functools.cache
def _authority() -> Authority:
    return authority.create_authority(
        CLUSTER, time.time_ns(), RandomIds(random.Random("authority"))
    )


def _agent_process(manager: str) -> str:
    """Return the simulator's name for a manager's agent. Only "w" and digits denote a worker."""
    return manager.replace("m", "w10") if manager.startswith("m") else ""
