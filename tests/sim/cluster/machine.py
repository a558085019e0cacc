"""A worker machine: its agent and netproxy, their tasks, and its network."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from random import Random

from skep.domain.base import ClusterId, NodeId, Pairs, ServiceId, replace
from skep.domain.mesh import MeshLocation
from skep.domain.messages.attach import AttachRequest, SetRouterPortsResponse
from skep.domain.messages.endpoints import Diagnosis, NetworkQuery, RouterFiles
from skep.domain.messages.execution import TaskUsage
from skep.domain.messages.livemetrics import (
    RouterCounters,
)
from skep.domain.messages.netproxy_errors import (
    NetproxyError,
)
from skep.domain.messages.paths import PathStatus
from skep.domain.messages.session import Assignment, NodeDirective
from skep.domain.rows.devices import DeviceInventory
from skep.domain.rows.nodes import (
    BOOT_ATTRIBUTE,
    MTU_ATTRIBUTE,
    NodeDescription,
    NodeRole,
    RemovedVolume,
)
from skep.domain.rows.objects import Task
from skep.domain.spec.service import DOCKER, PROCESS
from skep.netproxy.adapters.sleep import start_monitor
from skep.netproxy.adapters.status import find_readiness
from skep.netproxy.adapters.workercalls import RouterPorts, add_router_ports_handler
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.endpoint_watcher.actor import (
    EndpointWatcher,
    Identity,
    Message,
    Progress,
    make_mailbox,
)
from skep.netproxy.endpoint_watcher.core.endpoints import RetryReached
from skep.netproxy.network.calls import worker_calls
from skep.netproxy.network.node import NodeNetwork
from skep.netproxy.readiness.core import Readiness
from skep.runtime.env import Env
from skep.runtime.supervisor import Child, Supervisor
from skep.worker.agent.actor import AgentConfig, AgentRuntime, AgentView
from skep.worker.agent.agent import Agent
from skep.worker.core.task import TaskMachine
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.network import KERNEL, TaskNetwork
from skep.worker.engine.protocol import CheckImage, ImageResolver
from skep.worker.logs.lazy import LazyLogStore
from skep.worker.requests.exec import Install, ReadQueue
from skep.worker.requests.metrics import MetricsReader
from skep.worker.session.actor import NodeRemoved
from skep.worker.volumes.runner import StartJob, VolumeRemovals
from tests.sim.checkers.traffic import NetworkState, shared_addresses
from tests.sim.cluster.connections import MachineConnections, OpenConnections
from tests.sim.cluster.copies import SimCopyStore
from tests.sim.cluster.engine import EngineHost, FakeEngine
from tests.sim.cluster.holder import FakeSockets
from tests.sim.cluster.overlay import FakeProber, Overlay
from tests.sim.cluster.plane import FakeNameServer, FakePlane, Kernel, PlaneBehavior
from tests.sim.cluster.project_files import SimProjectFiles, SimShippedFiles
from tests.sim.cluster.requests import Requests
from tests.sim.cluster.volumes import MachineVolumes
from tests.sim.environment.log_files import SimLogFiles
from tests.sim.environment.world import SimNode, World

CLUSTER = ClusterId("simulated")
BLOCK = 32
GIB = 1024**3
ATTACH = "unix:/run/attach.sock"
# Maximum time to delete a volume's files.
DELETION_S = 0.5


class ObservedNetwork:
    """Wraps a `NodeNetwork` to record what it is given.

    Attributes:
        snapshot: The snapshot that is being applied, or else the last one.
        routes: The last snapshot that was applied completely, which a router would have.
        resumed: While it is clear, nothing is applied.
    """

    def __init__(self, network: NodeNetwork) -> None:
        self.network = network
        self.paths = network.paths
        self.departures = network.departures
        self.applying: int | None = None
        self.snapshot = self.routes = ClusterSnapshot()
        self.lost_nodes: Collection[NodeId] | None = None
        self.stream = object()
        """Identifies the current or next endpoint stream."""
        self.router_files: RouterFiles | None = None
        self.resumed = asyncio.Event()
        self.resumed.set()
        self.first_version = 0
        """The first version that was applied, which after a restart is the saved one."""

    async def apply(self, snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
        self.first_version = self.first_version or snapshot.version
        self.applying, self.snapshot = snapshot.version, snapshot
        try:
            await self.resumed.wait()
            errors = await self.network.apply(snapshot)
        finally:
            self.applying = None
        self.routes = snapshot
        return errors

    def route(self, files: RouterFiles) -> None:
        self.router_files = files
        self.network.route(files)

    def set_lost_nodes(self, node_ids: Collection[NodeId] | None) -> None:
        self.lost_nodes = node_ids
        if node_ids is None:
            self.stream = object()
        self.network.set_lost_nodes(node_ids)

    async def diagnose(self, question: NetworkQuery) -> Diagnosis:
        return await self.network.diagnose(question)


class _FreePorts(RouterPorts):
    """The router's ports on a simulated machine, where no other process can use them."""

    async def check(self, ports: Iterable[int]) -> SetRouterPortsResponse:
        return SetRouterPortsResponse()


class Worker:
    """A simulated worker machine.

    Attributes:
        plane, network, view, dependencies, progress: State of the current processes.
        engines: Engines that tasks may use.
        resolver: Resolves image digests in registries.
        check_image: Performs the steps of image checks.
        equip: Called with each new agent and its description, before the agent starts.
        on_deletion: Called with each volume that is deleted from disk.
        read_cpu_ns, read_router: Return the cumulative counters that the leader polls.
        overlay: If set, the netproxy probes its data paths on this overlay.
        quiet_since: Time since which no fault has kept the netproxy from being up to date.
        connected_since: Like `quiet_since`, but a slow or failing data plane does not count.
        reachable_since: Time since which managers have been able to reach the agent.
    """

    def __init__(
        self,
        world: World,
        volumes: MachineVolumes,
        managers: Sequence[str],
        on_start: Callable[[Worker, Assignment, Mapping[str, bytes]], None],
        on_signal: Callable[[Worker, Assignment], None],
    ) -> None:
        self.world = world
        self.name = name = volumes.machine
        self.volumes = volumes
        # What the machine's processes report after their next start.
        self.node_id = NodeId(name)
        self.role = NodeRole.WORKER
        self.address = f"127.{BLOCK}.0.{int(name[1:])}"
        self.fingerprint = self.boot_id = ""
        self.mesh: MeshLocation | None = None
        self.attributes: Pairs = ()
        self._inventory = DeviceInventory()
        self._inventory_changed = asyncio.Event()
        self.managers = tuple(managers)
        self.engines: tuple[str, ...] = (PROCESS,)
        self.directed: Callable[[NodeDirective], None] = lambda _: None
        self.equip: Callable[[Env, Agent, NodeDescription], None] = lambda *_: None
        self.on_deletion: Callable[[RemovedVolume], None] = lambda _: None
        self.probe_paths: Callable[[Sequence[str]], Awaitable[tuple[PathStatus, ...]]] | None = None
        self.read_queue: ReadQueue | None = None
        self.work_on_volume: StartJob | None = None
        self.install: Install | None = None
        self.read_cpu_ns: Callable[[TaskMachine], int | None] = lambda _: None
        self.read_router: Callable[[tuple[ServiceId, ...]], RouterCounters | None] = lambda _: None
        self.overlay: Overlay | None = None
        self.requests = Requests(world)
        self.sockets = FakeSockets()
        self.connections = OpenConnections(world)
        self.kernel = Kernel(on_attach=self._attaching, is_busy=self.requests.has_in_flight)
        self.plane_behavior = PlaneBehavior()
        self.host = EngineHost(
            world,
            name,
            world.rng(f"engine:{name}"),
            lambda assignment, given: on_start(self, assignment, given),
            lambda assignment: on_signal(self, assignment),
            lambda task_id: task_id in self.kernel.attached,
            volumes,
        )
        self.agent: SimNode = world.node(name, self._agent, machine=name)
        self.proxy: SimNode = world.node(f"{name}-net", self._proxy, machine=name)
        self.agent.on_death = self._agent_died
        self.proxy.on_death = self._proxy_died
        self.plane = self._plane(world.rng(f"{name}:no plane"))
        self.network: ObservedNetwork | None = None
        self.view: AgentView | None = None
        self.dependencies = Dependencies()
        self.progress = Progress()
        self.find_readiness: Callable[[], Readiness] = lambda: Readiness.NO_STATE
        self.resolver: ImageResolver | None = None
        self.check_image: CheckImage | None = None
        self.architecture = ""
        self.quiet_since = self.connected_since = self.reachable_since = world.now()

    def network_state(self) -> NetworkState:
        """Return the machine's current network state."""
        version = self.progress.applied_version
        applying = self.network.applying if self.network is not None else None
        # A netproxy may revert to an older version, which withdraws its later acknowledgment.
        is_valid = self.proxy.is_up and (applying is None or applying >= version)
        return NetworkState(
            self.name, self.kernel, self.plane, version if is_valid else 0, self.quiet_since
        )

    def has_route_to(self, task: Task) -> bool:
        """Return whether the machine's ingress router may choose a task."""
        services = {} if self.network is None else self.network.routes.services
        service = services.get(task.service_id)
        if service is None or not service.router_labels:
            return False
        return any(endpoint.task_id == task.id for endpoint in service.endpoints)

    @property
    def has_synced(self) -> bool:
        """Whether the netproxy is running, and has moved on from the state that it started with."""
        network = self.network
        return network is not None and self.progress.applied_version > network.first_version

    async def _agent(self, env: Env) -> None:
        died: asyncio.Future[BaseException] = asyncio.Future()
        boot = ((BOOT_ATTRIBUTE, self.boot_id),) if self.boot_id else ()
        config = AgentConfig(
            name=self.name,
            node_id=self.node_id,
            cluster_id=CLUSTER,
            description=NodeDescription(
                hostname=self.name,
                arch=self.architecture,
                address=self.address,
                cpu_nano=4_000_000_000,
                memory_bytes=8 * GIB,
                engines=self.engines,
                plane=KERNEL,
                attributes=(
                    *boot,
                    *(((MTU_ATTRIBUTE, "1500"),) if self.overlay else ()),
                    *self.volumes.notes,
                    *self.attributes,
                ),
                mesh=self.mesh,
                inventory=self._inventory,
            ),
            managers=self.managers,
            role=self.role,
            fingerprint=self.fingerprint,
        )
        network = TaskNetwork(env, ATTACH, KERNEL, self.engines)
        dependencies = self.dependencies
        engines = {
            name: FakeEngine(self.host, env, network, dependencies, name) for name in self.engines
        }

        async def delete(volume: RemovedVolume) -> None:
            await env.clock.sleep(env.rng.uniform(0.0, DELETION_S))
            self.on_deletion(volume)
            self.volumes.delete(volume.name)

        removals = VolumeRemovals(
            env,
            lambda volume: agent.jobs.remove(delete, volume),
            lambda: agent.view.core,
            lambda deleted: agent.report_volume(deleted),
        )

        def on_directive(directive: NodeDirective) -> None:
            removals.apply_directive(directive)
            agent.copies.apply_directive(directive)
            self.directed(directive)

        agent = Agent(
            env,
            config,
            AgentRuntime(
                engines,
                dependencies,
                self.resolver,
                network,
                log_store=LazyLogStore(env, SimLogFiles(env.disk)),
                on_directive=on_directive,
                probe_paths=self.probe_paths,
                check_image=self.check_image,
                queues=self.read_queue,
                volumes=self.work_on_volume,
                install=self.install,
                copies={
                    name: SimCopyStore(
                        self.volumes, name, self.engines, engine.reach, self.host.list_stray_mounts
                    )
                    for name, engine in engines.items()
                },
                shipped_files=SimShippedFiles(self._find_project_files, dependencies),
                pings={DOCKER: engines[DOCKER].reach} if DOCKER in engines else {},
                list_running=self.host.list_running,
                list_unlisted=self.host.list_unlisted,
                read_metrics=MetricsReader(env, lambda: agent.tasks, self._cpu, self._router).read,
            ),
            first_of(died),
            on_step=lambda core: core.check_invariants(),
        )
        self.view = agent.view
        self.equip(env, agent, config.description)
        agent.start()
        env.spawn("removals", removals.run())
        if self._inventory.lists_paths:
            env.spawn("devices", self._watch_devices(agent, config.description))
        error = await died
        if isinstance(error, NodeRemoved):
            # The process exits, and stays down until the operator rejoins the node.
            await agent.stop()
            await asyncio.Event().wait()
        raise error

    def set_inventory(self, inventory: DeviceInventory) -> None:
        """Change the machine's devices. The first call must precede the agent's start."""
        self._inventory = inventory
        self._inventory_changed.set()

    async def _watch_devices(self, agent: Agent, description: NodeDescription) -> None:
        while True:
            self._inventory_changed = asyncio.Event()
            if description.inventory != self._inventory:
                description = replace(description, inventory=self._inventory)
                agent.update_description(description)
            await self._inventory_changed.wait()

    def _find_project_files(self, volume: str) -> SimProjectFiles | None:
        directory = self.volumes.local.get(volume)
        return None if directory is None else directory.project

    async def _cpu(self, machines: Sequence[TaskMachine]) -> list[TaskUsage | None]:
        return [TaskUsage(cpu_ns=self.read_cpu_ns(machine)) for machine in machines]

    async def _router(self, service_ids: tuple[ServiceId, ...]) -> RouterCounters | None:
        return self.read_router(service_ids) if self.proxy.is_up else None

    async def _proxy(self, env: Env) -> None:
        died: asyncio.Future[BaseException] = asyncio.Future()
        ids = (CLUSTER, self.node_id)
        plane = self.plane = self._plane(env.fork_rng("plane"))
        names = FakeNameServer(env, self.kernel, self.plane_behavior, env.fork_rng("names"))
        node = NodeNetwork(env, ids, plane, names, None)
        network = self.network = ObservedNetwork(node)
        progress = self.progress = Progress()
        self.find_readiness = lambda: find_readiness(env.now(), progress, node, False)
        identity = Identity(*ids, self.managers, env.ids.new_id(), self.address)
        mailbox = make_mailbox()
        watcher = Child(
            "follow", mailbox, lambda: EndpointWatcher(env, mailbox, identity, network, progress)
        )

        def post(message: Message) -> None:
            env.spawn("post", mailbox.put(message))

        node.holder.create = partial(start_monitor, env, ids[1], self.sockets, progress, post)
        if self.overlay is not None:
            node.paths.open(FakeProber(self.overlay, self.node_id, env))
            node.paths.on_change = partial(post, RetryReached())
            env.spawn("paths", node.paths.run())
        supervisor = Supervisor(env, "netproxy", (watcher,), first_of(died))
        supervisor.start()
        env.spawn("audit", node.audit())
        env.spawn("losses", node.dead_nodes.run())
        env.spawn("departures", node.departures.run())
        calls = worker_calls(node, ids[1], plane)
        await env.transport.listen(
            ATTACH, add_router_ports_handler(calls, _FreePorts(env, "", tuple))
        )
        raise await died

    def _plane(self, rng: Random) -> FakePlane:
        plane = FakePlane(self.kernel, self.node_id, self.plane_behavior, rng)
        plane.connections = MachineConnections(self.connections, self.name)
        return plane

    def _agent_died(self, is_power_lost: bool) -> None:
        # The secrets of variables are on a tmpfs.
        self.dependencies = Dependencies(None if is_power_lost else self.dependencies.variables)
        self.host.agent_died(is_power_lost)

    def _proxy_died(self, is_power_lost: bool) -> None:
        self.network = None
        if is_power_lost:
            self.kernel.power_lost()

    def _attaching(self, request: AttachRequest) -> None:
        for other in shared_addresses(self.kernel.attached, request):
            self.world.problem(
                f"violation: {self.name} attaches {request.task_id} with an address that "
                f"{other} still has there"
            )


def is_troubled(world: World, processes: Sequence[SimNode]) -> bool:
    """Return whether a fault affects any of these processes or the links between them."""
    if not all(process.is_up and not process.is_paused for process in processes):
        return True
    if any(map(is_disk_troubled, processes)):
        return True
    return world.network.is_troubled([process.machine for process in processes])


def is_disk_troubled(process: SimNode) -> bool:
    """Return whether a process's disk is slow or full."""
    return process.disk.is_slow or process.disk.behavior.is_full


def first_of(died: asyncio.Future[BaseException]) -> Callable[[BaseException], None]:
    """Return a callback that resolves `died` with the first error reported."""

    def report(error: BaseException) -> None:
        if not died.done():
            died.set_result(error)

    return report
