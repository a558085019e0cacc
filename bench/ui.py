"""Measures the web page, while a cluster changes every 100 ms.

The cluster is made up by a process of its own, which answers `skep ui`. Of 1,000 nodes with 10,000
tasks, five viewers receive what browsers do. Chromium, if it is installed, shows 50 nodes with 200
services, whose tasks are replaced one after the other on other nodes.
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

# Nodes, services, and the replicas of each.
LARGE, SEEN = (1_000, 100, 100), (50, 200, 5)
CHANGE_PERIOD_S = 0.1
VIEWERS = 5
# Chromium does more in its first seconds.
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
            of = owners[number % services]
            task = Task(
                id=TaskId(f"task{number:021}"),
                version=1,
                created_at_ns=now_ns,
                service_id=of.id,
                service_name=of.name,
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
                cluster = Cluster(id=ClusterId("c1"), block=32)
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
        """The progress of a service."""
        count = row.spec.replicas
        return ServiceView(
            service=row, running=count, desired=count, is_converged=True, phase=Phase.CONVERGED
        )

    def changes(self, rng: random.Random, *, is_seen: bool) -> Iterator[WatchEvent]:
        """Changes without end: tasks become unhealthy, or healthy again; or, where it `is_seen`,
        they are replaced. Viewers see the time of a change."""
        ids = list(self.tasks)
        while not is_seen:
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
    """Be the cluster; prints its address."""
    generator = LoadGenerator(nodes, services, replicas)
    changes = generator.changes(random.Random(1), is_seen=(nodes, services, replicas) == SEEN)

    def answering(name: str):  # type: ignore[no-untyped-def]
        async def answer(request: bytes) -> bytes:
            return generator.serve(name, request)

        return answer

    async def watch(stream: Stream) -> None:
        await stream.receive()
        while True:
            await asyncio.sleep(CHANGE_PERIOD_S)
            await stream.send(codec.encode(next(changes)))

    async def answer_all(stream: Stream) -> None:
        """All but a client's first call come together."""
        while (frame := await stream.receive()) is not None:
            asked = codec.decode(CallBatch, frame).calls
            answers = (CallResponse(id=q.id, data=generator.serve(q.method, q.data)) for q in asked)
            await stream.send(codec.encode(ResponseBatch(responses=tuple(answers))))

    served = Served(
        calls={f"{CONTROL}{name}": answering(name) for name in METHODS.split()},
        streams={f"{CONTROL}Watch": watch, METHOD: answer_all},
    )
    listener = await GrpcTransport((), None).listen("127.0.0.1:0", served)
    generator.address = listener.address
    print(listener.address, flush=True)
    await asyncio.Event().wait()


@contextlib.contextmanager
def started(*arguments: str) -> Iterator[tuple[int, str]]:
    """A process, by its id and the first line that it prints."""
    command = [sys.executable, "-m", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=sys.stderr, text=True) as process:
        assert process.stdout is not None
        try:
            yield process.pid, process.stdout.readline().strip()
        finally:
            process.kill()


async def view(address: str, delays: list[float], warm_up_s: float, until: float) -> None:
    """Receive as a browser does, and note how late changes are."""
    base, _, token = address.partition("/#login=")
    async with aiohttp.ClientSession() as http:
        headers = {"Origin": base}
        async with http.post(f"{base}/login", json={"token": token}, headers=headers) as answer:
            key = (await answer.json())["key"]
        protocols = ("skep", key)
        async with http.ws_connect(
            f"{base}/live", headers=headers, protocols=protocols, max_msg_size=0
        ) as live:
            # The first seconds are spent on 10,000 tasks at once.
            began = time.time() + warm_up_s
            while (left := until - time.monotonic()) > 0 or not delays:
                with contextlib.suppress(TimeoutError):
                    batch = msgspec.json.decode(await live.receive_str(timeout=max(1.0, left)))
                    now = time.time()
                    tasks = [each for each in batch.get("put", ()) if each["kind"] == "task"]
                    delays += [now - each["since"] for each in tasks if each["since"] > began]


def stat(pid: int) -> list[str]:
    """A process's fields in /proc from its state on."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def cpu_s(*pids: int) -> float:
    """The processor time that processes have used."""
    ticks = (int(field) for pid in pids for field in stat(pid)[11:13])
    return sum(ticks) / os.sysconf("SC_CLK_TCK")


def below(pid: int) -> set[int]:
    """All processes that a process has started, and those that these have."""
    parents: dict[int, list[int]] = {}
    for each in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            parents.setdefault(int(stat(int(each.name))[1]), []).append(int(each.name))
    found, left = set[int](), [pid]
    while left:
        children = parents.get(left.pop(), [])
        found.update(children)
        left += children
    return found


@contextlib.contextmanager
def page_of(cluster: tuple[int, int, int]) -> Iterator[tuple[int, str]]:
    """`skep ui` for a made-up cluster: its process, and the address that logs in."""
    with (
        started("bench.ui", "cluster", *map(str, cluster)) as (_, managers),
        started(
            "skep.cli.main", "ui", "--no-browser", "--port", "0", "--managers-address", managers
        ) as page,
    ):
        yield page


def measure_browser(seconds: float, settle_s: float) -> Iterable[Row]:
    """What the overview costs Chromium, with all its processes."""
    with page_of(SEEN) as (_, address):
        others = below(os.getpid())
        with browser() as window:
            window.resize(1440, 900)
            window.open(address)
            window.sees("50 nodes", "200 services")
            time.sleep(settle_s)
            pids = below(os.getpid()) - others
            before = cpu_s(*pids)
            time.sleep(seconds)
            used = (cpu_s(*pids) - before) / seconds
    yield at_most("browser's processor, 50 nodes and 200 services", "%", 100 * used, 15)


def memory_mb(pid: int) -> float:
    """The resident memory of a process."""
    with open(f"/proc/{pid}/status") as file:
        line = next(line for line in file if line.startswith("VmRSS"))
    return int(line.split()[1]) / 1024


def measure(effort: Effort) -> Iterable[Row]:
    """All figures."""
    cluster, seconds, warm_up_s = effort.of(
        (LARGE, 30.0, 3.0), (LARGE, 5.0, 3.0), ((10, 10, 10), 0.5, 0.1)
    )
    with page_of(cluster) as (pid, address):
        delays: list[float] = []
        used: list[float] = []

        async def go() -> None:
            until = time.monotonic() + warm_up_s + seconds
            viewers = [view(address, delays, warm_up_s, until) for _ in range(VIEWERS)]
            looking = asyncio.gather(*viewers)
            await asyncio.sleep(warm_up_s)
            before = cpu_s(pid)
            await looking
            used.append((cpu_s(pid) - before) / seconds)

        asyncio.run(go())
        yield at_most("processor at a change every 100 ms", "%", 100 * used[0], 30)
        yield Row("memory with five viewers", "MB", memory_mb(pid))
        yield Row("change until it is on the page, median", "ms", 1000 * percentile(delays, 0.5))
        yield at_most("the same, p99", "ms", 1000 * percentile(delays, 0.99), 300)
    if shutil.which("chromedriver"):
        yield from measure_browser(seconds, effort.of(SETTLE_S, SETTLE_S, 0.0))
    else:
        yield skipped("browser's processor", "chromedriver is missing")


if __name__ == "__main__":
    if sys.argv[1:2] == ["cluster"]:
        asyncio.run(serve(*map(int, sys.argv[2:5])))
    else:
        run("ui", __doc__ or "", measure)
