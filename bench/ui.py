"""Measure the web UI while a cluster changes every 100 ms.

A separate process simulates the cluster and serves the API calls of `skep ui`. With 1,000 nodes and
10,000 tasks, five viewers receive the same updates as a browser. If Chromium is installed, it
displays 50 nodes and 200 services while tasks are rescheduled to other nodes one at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import aiohttp
import msgspec

from bench.report import Effort, Row, at_most, percentile, run, skipped
from skep.api import codec
from skep.domain.base import ClusterId, NodeId, ServiceId, Struct, TaskId, replace
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.messages import control
from skep.domain.messages.calls import CONTROL, METHOD, CallBatch, CallResponse, ResponseBatch
from skep.domain.messages.control import ServiceView, WatchAction, WatchEvent
from skep.domain.messages.history import GetHistoryRequest
from skep.domain.messages.managers import ListManagersResponse, ManagerRole, ManagerView
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole, NodeState
from skep.domain.rows.objects import Cluster, Service, Task, TaskStatus
from skep.domain.rows.problems import Phase
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import Service as Served
from skep.runtime.env import Stream
from tests.browser.webdriver import browser
from tests.support.inprocess.usage import constant_usage

# Number of nodes, services, and replicas per service.
LARGE, BROWSER_SIZE = (1_000, 100, 100), (50, 200, 5)
CHANGE_PERIOD_S = 0.1
VIEWERS = 5
# Chromium uses more CPU during its first seconds.
SETTLE_S = 10.0
NAMES = ("api", "cache", "cart", "feed", "ledger", "mail", "orders", "search", "shop", "stock")
METHODS = (
    "GetCluster ListNodes ListStacks ListServices ListTasks ListNetworks ListConfigs ListSecrets "
    "ListManagers GetService ListRevisions GetHistory"
)


class LoadGenerator:
    """Serves the read-only calls of the web UI for a large, healthy cluster.

    It is not a manager: it has no logic, so that only the web UI's cost is measured.
    """

    def __init__(self, nodes: int, services: int, replicas: int) -> None:
        self.address = ""
        self.version = 10
        self.services: dict[str, Service] = {}
        self.tasks: dict[str, Task] = {}
        now_ns = time.time_ns()
        self._workers = [_node(number) for number in range(1, nodes + 1)]
        self._managers = [
            replace(_node(0), id=NodeId(name), name=name, role=NodeRole.MANAGER, runs_tasks=False)
            for name in ("m1", "m2", "m3")
        ]
        for number in range(services):
            name = f"{NAMES[number % len(NAMES)]}-{number // len(NAMES) + 1}"
            run = RunSpec(command=("x",), image="shop:1.4")
            spec = ServiceSpec(name=name, replicas=replicas, task=TaskSpec(run=run))
            row = Service(id=ServiceId(f"service{number:021}"), name=name, version=1, spec=spec)
            self.services[row.id] = row
        owners = list(self.services.values())
        for number in range(services * replicas):
            service = owners[number % services]
            task = Task(
                id=TaskId(f"task{number:021}"),
                version=1,
                created_at_ns=now_ns,
                service_id=service.id,
                service_name=service.name,
                revision=1,
                slot=number // services + 1,
                node_id=self._workers[number % nodes].id,
                healthy_at_ns=now_ns,
                status=TaskStatus(state=TaskState.RUNNING),
            )
            self.tasks[task.id] = task

    def serve(self, method: str, request: bytes) -> bytes:
        """Return the encoded response to one of `METHODS`."""
        version, leader_id = self.version, self._managers[0].id
        response: Struct
        match method:
            case "GetCluster":
                cluster = Cluster(id=ClusterId("c1"), block=32, feature_level=FEATURE_LEVEL)
                response = control.GetClusterResponse(
                    cluster=cluster, leader_id=leader_id, version=version, managers=(self.address,)
                )
            case "ListNodes":
                nodes = (*self._managers, *self._workers)
                response = control.ListNodesResponse(
                    nodes=nodes, leader_id=leader_id, version=version
                )
            case "ListServices":
                views = tuple(map(self.view, self.services.values()))
                response = control.ListServicesResponse(services=views, version=version)
            case "GetService":
                ref = codec.decode(control.GetRequest, request).ref
                response = self.view(
                    next(s for s in self.services.values() if ref in (s.id, s.name))
                )
            case "ListTasks":
                response = control.ListTasksResponse(
                    tasks=tuple(self.tasks.values()), version=version
                )
            case "ListManagers":
                managers = tuple(map(self._manager_view, self._managers))
                response = ListManagersResponse(managers=managers, leader_id=leader_id, term=1)
            case "GetHistory":
                query = codec.decode(GetHistoryRequest, request)
                names = query.names or [row.name for row in self.services.values()]
                response = constant_usage(query, 1.5, *names)
            case _:
                # The other lists are empty, and fields with default values are not encoded.
                response = control.ListStacksResponse(version=version)
        return codec.encode(response)

    def _manager_view(self, node: Node) -> ManagerView:
        raft_id = self._managers.index(node) + 1
        return ManagerView(
            node_id=node.id,
            name=node.name,
            raft_id=raft_id,
            role=ManagerRole.LEADER if raft_id == 1 else ManagerRole.VOTER,
            control_address=self.address,
            raft_address="",
            is_reachable=True,
        )

    def view(self, row: Service) -> ServiceView:
        """Return the status of a service, which is always converged."""
        count = row.spec.replicas
        return ServiceView(
            service=row, running=count, desired=count, is_converged=True, phase=Phase.CONVERGED
        )

    def changes(self, rng: random.Random, *, replace_tasks: bool) -> Iterator[WatchEvent]:
        """Yield task changes forever, timestamped so that viewers can measure the delay.

        Tasks toggle between healthy and unhealthy, or are replaced if `replace_tasks` is set.
        """
        ids = list(self.tasks)
        while not replace_tasks:
            task = self.tasks[rng.choice(ids)]
            status = replace(task.status, is_healthy=not task.status.is_healthy)
            yield self._write(replace(task, status=status, healthy_at_ns=time.time_ns()))
        for number in itertools.count():
            old = self.tasks.pop(ids.pop(rng.randrange(len(ids))))
            starting = TaskStatus(state=TaskState.STARTING)
            new = replace(
                old,
                id=TaskId(f"new{number:022}"),
                created_at_ns=time.time_ns(),
                node_id=rng.choice(self._workers).id,
                status=starting,
            )
            ids.append(new.id)
            yield self._write(new, WatchAction.CREATE)
            yield self._write(replace(new, status=old.status, healthy_at_ns=time.time_ns()))
            old = replace(old, desired_state=DesiredState.SHUTDOWN)
            yield self._write(old)
            yield self._write(old, WatchAction.REMOVE)

    def _write(self, task: Task, action: WatchAction = WatchAction.UPDATE) -> WatchEvent:
        self.version += 1
        task = replace(task, version=self.version)
        if task.is_wanted:
            self.tasks[task.id] = task
        return WatchEvent(version=task.version, action=action, task=task)


def _node(number: int) -> Node:
    return Node(
        id=NodeId(f"node{number:021}"),
        name=f"w{number}",
        version=1,
        role=NodeRole.WORKER,
        state=NodeState.READY,
        description=NodeDescription(hostname=f"w{number}", address="127.0.0.1"),
    )


async def serve(nodes: int, services: int, replicas: int) -> None:
    """Serve the simulated cluster and print its address."""
    generator = LoadGenerator(nodes, services, replicas)
    changes = generator.changes(
        random.Random(1), replace_tasks=(nodes, services, replicas) == BROWSER_SIZE
    )

    def handler_for(name: str):  # type: ignore[no-untyped-def]
        async def answer(request: bytes) -> bytes:
            return generator.serve(name, request)

        return answer

    async def watch(stream: Stream) -> None:
        await stream.receive()
        while True:
            await asyncio.sleep(CHANGE_PERIOD_S)
            await stream.send(codec.encode(next(changes)))

    async def handle_batches(stream: Stream) -> None:
        """Serve batched calls. A client batches every call after its first."""
        while (frame := await stream.receive()) is not None:
            calls = codec.decode(CallBatch, frame).calls
            responses = (
                CallResponse(id=q.id, data=generator.serve(q.method, q.data)) for q in calls
            )
            await stream.send(codec.encode(ResponseBatch(responses=tuple(responses))))

    served = Served(
        calls={f"{CONTROL}{name}": handler_for(name) for name in METHODS.split()},
        streams={f"{CONTROL}Watch": watch, METHOD: handle_batches},
    )
    listener = await GrpcTransport((), None).listen("127.0.0.1:0", served)
    generator.address = listener.address
    print(listener.address, flush=True)
    await asyncio.Event().wait()


@contextlib.contextmanager
def run_module(*arguments: str) -> Iterator[tuple[int, str]]:
    """Run a Python module, and yield its PID and its first line of output."""
    command = [sys.executable, "-m", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=sys.stderr, text=True) as process:
        assert process.stdout is not None
        try:
            yield process.pid, process.stdout.readline().strip()
        finally:
            process.kill()


async def view(address: str, delays: list[float], warm_up_s: float, until: float) -> None:
    """Receive live updates as a browser does, and record the delay of each change."""
    base, _, token = address.partition("/#login=")
    async with aiohttp.ClientSession() as http:
        headers = {"Origin": base}
        async with http.post(f"{base}/login", json={"token": token}, headers=headers) as response:
            key = (await response.json())["key"]
        protocols = ("skep", key)
        async with http.ws_connect(
            f"{base}/live", headers=headers, protocols=protocols, max_msg_size=0
        ) as live:
            # Skip the first seconds, which are spent on the initial 10,000 tasks.
            measure_from = time.time() + warm_up_s
            while (left := until - time.monotonic()) > 0 or not delays:
                with contextlib.suppress(TimeoutError):
                    batch = msgspec.json.decode(await live.receive_str(timeout=max(1.0, left)))
                    now = time.time()
                    tasks = [item for item in batch.get("put", ()) if item["kind"] == "task"]
                    delays += [
                        now - item["since"] for item in tasks if item["since"] > measure_from
                    ]


def stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat, starting with the process state."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def cpu_s(*pids: int) -> float:
    """Return the total CPU time of the processes, in seconds."""
    ticks = (int(field) for pid in pids for field in stat(pid)[11:13])
    return sum(ticks) / os.sysconf("SC_CLK_TCK")


def descendants(pid: int) -> set[int]:
    """Return the PIDs of all descendants of a process."""
    parents: dict[int, list[int]] = {}
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            parents.setdefault(int(stat(int(entry.name))[1]), []).append(int(entry.name))
    pids, pending = set[int](), [pid]
    while pending:
        children = parents.get(pending.pop(), [])
        pids.update(children)
        pending += children
    return pids


@contextlib.contextmanager
def run_web_ui(cluster: tuple[int, int, int]) -> Iterator[tuple[int, str]]:
    """Run `skep ui` against a simulated cluster, and yield its PID and login URL."""
    with (
        run_module("bench.ui", "cluster", *map(str, cluster)) as (_, managers),
        run_module(
            "skep.cli.main", "ui", "--no-browser", "--port", "0", "--managers-address", managers
        ) as page,
    ):
        yield page


def measure_browser(seconds: float, settle_s: float) -> Iterable[Row]:
    """Measure the CPU usage of all Chromium processes while they display the overview."""
    with run_web_ui(BROWSER_SIZE) as (_, address):
        existing = descendants(os.getpid())
        with browser() as window:
            window.resize(1440, 900)
            window.open(address)
            window.sees("w50", "200 services")
            time.sleep(settle_s)
            pids = descendants(os.getpid()) - existing
            before = cpu_s(*pids)
            time.sleep(seconds)
            used = (cpu_s(*pids) - before) / seconds
    yield at_most("browser CPU, 50 nodes and 200 services", "%", 100 * used, 15)


def memory_mb(pid: int) -> float:
    """Return the resident memory of a process, in MB."""
    with open(f"/proc/{pid}/status") as file:
        line = next(line for line in file if line.startswith("VmRSS"))
    return int(line.split()[1]) / 1024


def measure(effort: Effort) -> Iterable[Row]:
    """Measure the web UI server, then the browser."""
    cluster, seconds, warm_up_s = effort.select(
        (LARGE, 30.0, 3.0), (LARGE, 5.0, 3.0), ((10, 10, 10), 0.5, 0.1)
    )
    with run_web_ui(cluster) as (pid, address):
        delays: list[float] = []
        used: list[float] = []

        async def run_viewers() -> None:
            until = time.monotonic() + warm_up_s + seconds
            viewers = [view(address, delays, warm_up_s, until) for _ in range(VIEWERS)]
            viewing = asyncio.gather(*viewers)
            await asyncio.sleep(warm_up_s)
            before = cpu_s(pid)
            await viewing
            used.append((cpu_s(pid) - before) / seconds)

        asyncio.run(run_viewers())
        yield at_most("CPU with a change every 100 ms", "%", 100 * used[0], 30)
        yield Row("memory with five viewers", "MB", memory_mb(pid))
        yield Row("update latency, median", "ms", 1000 * percentile(delays, 0.5))
        yield at_most("update latency, p99", "ms", 1000 * percentile(delays, 0.99), 300)
    if shutil.which("chromedriver"):
        yield from measure_browser(seconds, effort.select(SETTLE_S, SETTLE_S, 0.0))
    else:
        yield skipped("browser CPU", "chromedriver is not installed")


if __name__ == "__main__":
    if sys.argv[1:2] == ["cluster"]:
        asyncio.run(serve(*map(int, sys.argv[2:5])))
    else:
        run("ui", __doc__ or "", measure)
