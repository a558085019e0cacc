"""Managers that proxy a client's streams to a worker on a simulated network."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, cast

from skep.api import codec
from skep.domain.base import ClusterId, NodeId, SessionId, TaskId, VolumeId, pairs, replace
from skep.domain.messages.backups import BackupAction, BackupJob, BackupResult
from skep.domain.messages.control import GetRequest
from skep.domain.messages.execution import (
    ExecOutput,
    ExecSpec,
    ExecStreamRequest,
    ReleasePackage,
    TaskAction,
    TaskJob,
    TerminalSize,
    VolumeAction,
    VolumeJob,
)
from skep.domain.messages.logs import LogStream
from skep.domain.messages.session import LeaderMessage
from skep.domain.principal import Principal
from skep.domain.rows.objects import Task, Volume
from skep.domain.rows.operations import Operation
from skep.domain.rows.states import TaskState
from skep.errors import Rejected
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.cluster.nodeproxy.forward import ForwardProxy
from skep.manager.cluster.nodeproxy.task_ops import TaskOperations
from skep.manager.cluster.nodeproxy.volumes import VolumeOperations
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.operations.actor import OperationController
from skep.manager.operations.upgrades.uploads import UpgradeProxy
from skep.manager.server.optional import serve_archive
from skep.manager.workloads.authorization.core.audit import discard
from skep.runtime.env import Env
from skep.runtime.env import Service as Served
from skep.worker.requests.exec import ExecRunner, OperationHandlers
from tests.sim.environment.world import World, simulate
from tests.support.ledger import build_ledger, copy_on, lost_with
from tests.support.restores import NODE_ATTRIBUTES
from tests.unit.manager.build import node, service, task
from tests.unit.manager.fake_raft import FakeRaft
from tests.unit.worker.fakes import FakeEngine, FakeMachine

CLUSTER = ClusterId("c1")
M1, M2 = "127.0.0.1:7000", "127.0.0.2:7000"
SEEDS = range(4)


class Echo:
    """A fake process that echoes its input and exits at the end of it."""

    def __init__(self, exit_code: int = 3) -> None:
        self._exit_code = exit_code
        self._outputs: asyncio.Queue[ExecOutput] = asyncio.Queue()
        self.sizes: list[TerminalSize] = []
        self.is_closed = False

    async def send(self, data: bytes) -> None:
        await self._outputs.put(ExecOutput(stream=LogStream.STDERR, data=data))

    async def end_input(self) -> None:
        await self._outputs.put(ExecOutput(exit_code=self._exit_code))

    async def resize(self, size: TerminalSize) -> None:
        self.sizes.append(size)

    async def receive(self) -> ExecOutput:
        return await self._outputs.get()

    async def close(self) -> None:
        self.is_closed = True


class Installation(Echo):
    """A fake installation that exits after receiving the whole package."""

    def __init__(self, package: ReleasePackage) -> None:
        super().__init__()
        self._outputs.put_nowait(ExecOutput())
        self.package = package
        self.data = b""

    async def send(self, data: bytes) -> None:
        self.data += data

    async def end_input(self) -> None:
        await self._outputs.put(ExecOutput(exit_code=0))


class Engine(FakeEngine):
    """An engine that can only run `echo`."""

    def __init__(self, env: Env) -> None:
        super().__init__(FakeMachine(), env)
        self.echoes: list[Echo] = []

    async def exec(self, task_id: TaskId, spec: ExecSpec) -> Echo:
        if spec.argv != ("echo",):
            raise Rejected(f"{spec.argv[0]} can't be run")
        self.echoes.append(Echo())
        return self.echoes[-1]


class Harness:
    """Managers m1 (the leader) and m2, and a worker w1 with a running and a completed task."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.execs: list[ExecProxy] = []
        self.volumes: list[VolumeOperations] = []
        self.requests: list[ExecStreamRequest] = []
        self.drops_requests = False
        self.env = world.node("client").boot()
        self.worker = world.node("w1").boot()
        self.engine = Engine(self.worker)
        self.installations: list[Installation] = []
        self.runner = ExecRunner(
            self.worker,
            CLUSTER,
            NodeId("w1"),
            {"process": self.engine},
            OperationHandlers(
                self.install,
                self.start_volume_operation,
                self.start_operation,
            ),
        )
        self.jobs: list[VolumeJob] = []
        self.backup_jobs: list[BackupJob] = []
        self.failing: set[BackupAction] = set()
        self.task_jobs: list[TaskJob] = []

    async def start_volume_operation(
        self, job: BackupJob | VolumeJob, principal: Principal
    ) -> Echo:
        if isinstance(job, BackupJob):
            return await self.start_backup_job(job, principal)
        self.jobs.append(job)
        echo = Echo(exit_code=0)
        if job.action is VolumeAction.DELETE:
            await echo.end_input()
        self.engine.echoes.append(echo)
        return echo

    async def start_backup_job(self, job: BackupJob, principal: Principal) -> Echo:
        self.backup_jobs.append(job)
        self.engine.echoes.append(echo := Echo(exit_code=0))
        if job.action in self.failing:
            echo._outputs.put_nowait(ExecOutput(problem="I/O error"))
        elif job.action is not BackupAction.STAGE_ARCHIVE:
            echo._outputs.put_nowait(ExecOutput(data=codec.encode(BackupResult()), exit_code=0))
        return echo

    async def start_operation(self, job: TaskJob, principal: Principal) -> Echo:
        self.task_jobs.append(job)
        self.engine.echoes.append(Echo(exit_code=0))
        if job.action is TaskAction.CONNECT:
            await self.engine.echoes[-1].send(b"")
        return self.engine.echoes[-1]

    async def install(self, package: ReleasePackage) -> Installation:
        if package.release == "9.0":
            raise Rejected("there is no dpkg")
        self.installations.append(Installation(package))
        return self.installations[-1]

    def session_of(self, node_id: NodeId) -> SessionId | None:
        return SessionId("s1") if node_id == "w1" else None

    def send(self, node_id: NodeId, message: LeaderMessage) -> None:
        assert message.exec is not None
        self.requests.append(message.exec)
        if not self.drops_requests:
            self.runner.start(M1, message.exec)

    async def start(self) -> None:
        for number, address in enumerate((M1, M2), 1):
            env = self.world.node(f"m{number}").boot()
            store = Store(env)
            FakeRaft(store)
            await store.update(_create_rows)
            leader = LeaderClient(env)
            leader.address = M1
            if address == M1:
                leader.is_leader, leader.dispatcher = True, cast(Any, self)
            execs = ExecProxy(env, store, leader, CLUSTER)
            volumes = VolumeOperations(env, store, execs, discard, serve_archive)
            streams = {
                **execs.streams(),
                **UpgradeProxy(execs).streams(),
                **volumes.streams(leader),
                **TaskOperations(execs).streams(leader),
                **ForwardProxy(execs).streams(leader),
            }
            calls = {"skep.v1.Control/GetOperation": self._get_operation}
            await env.transport.listen(address, Served(calls=calls, streams=streams))
            self.execs.append(execs)
            self.volumes.append(volumes)
        self._start_controller()

    def _start_controller(self) -> None:
        execs = self.execs[0]
        controller = OperationController(execs, key_queue("operations"), 1, execs.env.now())
        self._controller = self.execs[0].env.spawn("operations", controller.run())

    async def change_leader(self) -> None:
        """End the leader's streams and jobs, and continue with the same database."""
        self._controller.cancel()
        self.execs[0].leader.term += 1
        await asyncio.sleep(1.0)
        self._start_controller()

    async def _get_operation(self, frame: bytes) -> bytes:
        operation = self.execs[0].store.tables.get(Operation, codec.decode(GetRequest, frame).ref)
        assert operation is not None
        return codec.encode(operation)

    def silent_ns(self, task: Task) -> None:
        return None

    def is_idle(self) -> bool:
        counts = [len(proxy._streams) for proxy in self.execs] + [len(self.runner.running)]
        return not any(counts) and all(echo.is_closed for echo in self.engine.echoes)


def _create_rows(tx: Transaction) -> None:
    tx.create(service("s1", "web"))
    for name in ("w1", "w2"):
        tx.create(node(name))
    # Only w1 can use shared volumes. The "data" volume is on both nodes.
    storage_node = node("w1")
    attributes = pairs({"storage.shared": "ready", **dict(NODE_ATTRIBUTES)})
    tx.update(
        replace(storage_node, description=replace(storage_node.description, attributes=attributes))
    )
    locations = tuple(copy_on(name, "web", 1) for name in ("w1", "w2"))
    tx.create(Volume(id=VolumeId("v1"), name="media", driver="shared"))
    tx.create(Volume(id=VolumeId("v2"), name="data", ledger=build_ledger(*locations)))
    lost = lost_with("w9", "web", 1)
    tx.create(Volume(id=VolumeId("v3"), name="lost", ledger=build_ledger(lost)))
    tx.create(task("t1", TaskState.RUNNING, node_id="w1", slot=1))
    tx.create(task("t2", TaskState.COMPLETE, node_id="w1", slot=2))
    tx.create(task("t3", TaskState.RUNNING, node_id="w2", slot=3))


def run_scenario(body: Callable[[Harness], Awaitable[None]]) -> None:
    async def scenario(world: World) -> None:
        harness = Harness(world)
        await harness.start()
        await body(harness)
        await world.eventually("nothing leaks", harness.is_idle, within_s=20.0)

    for seed in SEEDS:
        simulate("exec", scenario, seed)
