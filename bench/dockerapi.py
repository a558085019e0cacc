"""Compare a manager's Docker API with dockerd in swarm mode.

Both have the same services, with tasks that stay pending because no node matches their constraint.
One client sends sequential requests over a Unix socket, as Traefik does.
"""

from __future__ import annotations

import http.client
import json
import multiprocessing
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from multiprocessing.synchronize import Event
from pathlib import Path
from urllib.parse import quote

from bench.report import Effort, Row, at_most, percentile, run
from skep.client import sync
from skep.domain.spec.service import Placement, RunSpec, ServiceSpec, TaskSpec
from tests.support.dockerd import dockerd, unavailable_reason
from tests.support.lone_manager import lone_manager, write_config

SERVICES, REPLICAS = 1_000, 5
NOWHERE = "node.labels.there == nowhere"
POLLS_PER_S = 1_000
ROUNDS = 5
CHUNK_BYTES = 1 << 20


class Client:
    """An HTTP client with one persistent connection."""

    def __init__(self, path: Path) -> None:
        self._connection = http.client.HTTPConnection("docker")
        self._connection.sock = socket.socket(socket.AF_UNIX)
        self._connection.sock.connect(str(path))

    def get(self, path: str) -> bytes:
        """Send a GET request and return the response body."""
        self._connection.request("GET", path)
        response = self._connection.getresponse()
        body = response.read()
        assert response.status == 200, body
        return body

    def get_raw(self, path: str) -> None:
        """Send a GET request and discard the response, with minimal client overhead."""
        connection = self._connection.sock
        connection.sendall(f"GET {path} HTTP/1.1\r\nHost: docker\r\n\r\n".encode())
        head, _, rest = connection.recv(CHUNK_BYTES).partition(b"\r\n\r\n")
        _, has_length, more = head.lower().partition(b"content-length: ")
        length = int(more.split(b"\r\n")[0]) if has_length else 0
        # dockerd sends long responses without Content-Length, and ends them with an empty chunk.
        while len(rest) < length or not (has_length or rest.endswith(b"0\r\n\r\n")):
            rest += connection.recv(CHUNK_BYTES)

    def time_requests(self, path: str, count: int) -> list[float]:
        """Send `count` requests and return the duration of each in seconds."""
        times = []
        for _ in range(count):
            start_time = time.perf_counter()
            self.get(path)
            times.append(time.perf_counter() - start_time)
        return times


def main() -> None:
    """Run the benchmark and print its results."""
    run("dockerapi", "compare a manager's Docker API with dockerd", measure)


def measure(effort: Effort) -> Iterator[Row]:
    """Measure full list requests, small requests, and the effect of polling on writes."""
    services, count = effort.select((SERVICES, 200), (SERVICES // 10, 20), (2, 1))
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = stack.enter_context(lone_manager(write_config(directory)))
        _fill(cluster, services)
        pid = _manager_pid(directory)
        before = _pss_mb(pid)
        ours = Client(directory / "raft/docker.sock")
        theirs = _swarm(stack, services)
        # The first request makes the manager load its HTTP server.
        ours.get("/_ping")
        for path in ("/services", "/tasks"):
            peer = None if theirs is None else theirs.time_requests(path, count)
            mine = ours.time_requests(path, count)
            size = len(ours.get(path)) / 1e6
            row = at_most(
                f"GET {path} ({size:.1f} MB), p99", "ms", percentile(mine, 0.99) * 1e3, 50
            )
            yield _with_peer(row, None if peer is None else percentile(peer, 0.99) * 1e3)
        yield from _small(ours, theirs, count)
        yield _writes(cluster, directory, effort.select(100, 20, 1))
        yield at_most(
            "memory (PSS), relative to before the requests", "", _pss_mb(pid) / before, 1.25
        )


def _with_peer(row: Row, peer: float | None) -> Row:
    return row if peer is None else replace(row, peer_name="dockerd", peer=peer)


def _fill(cluster: sync.Cluster, services: int) -> None:
    run_spec = RunSpec(command=("serve",), env=(("LEVEL", "info"),))
    task = TaskSpec(run=run_spec, placement=Placement(constraints=(NOWHERE,)))
    labels = (("traefik.enable", "true"),)
    for number in range(services):
        cluster.services.create(
            ServiceSpec(name=f"s{number}", task=task, replicas=REPLICAS, labels=labels)
        )
    while len(cluster.tasks.list()) < services * REPLICAS:
        time.sleep(1)


def _swarm(stack: ExitStack, services: int) -> Client | None:
    if unavailable_reason():
        return None
    engine = stack.enter_context(dockerd())
    # live-restore is incompatible with swarm mode.
    engine.kill()
    engine.config.write_text(
        json.dumps(json.loads(engine.config.read_text()) | {"live-restore": False})
    )
    engine.start()
    engine.call("POST", "/swarm/init", {"ListenAddr": "127.0.0.1:0", "AdvertiseAddr": "127.0.0.1"})
    for number in range(services):
        spec = {
            "Name": f"s{number}",
            "Labels": {"traefik.enable": "true"},
            "TaskTemplate": {
                "ContainerSpec": {"Image": "none", "Args": ["serve"], "Env": ["LEVEL=info"]},
                "Placement": {"Constraints": [NOWHERE]},
            },
            "Mode": {"Replicated": {"Replicas": REPLICAS}},
        }
        engine.call("POST", "/services/create", spec)
    while len(engine.get("/tasks")) < services * REPLICAS:
        time.sleep(1)
    return Client(engine.socket)


def _polls(client: Client) -> Callable[[int], None]:
    """Return a function that sends the nth request of Traefik's polling sequence."""
    services = [item["ID"] for item in json.loads(client.get("/services"))]
    node = json.loads(client.get("/nodes"))[0]["ID"]
    paths = []
    for service in services:
        filters = {"desired-state": {"running": True}, "service": {service: True}}
        paths += [f"/tasks?filters={quote(json.dumps(filters))}"] + [f"/nodes/{node}"] * REPLICAS

    def poll(number: int) -> None:
        client.get_raw(paths[number % len(paths)])

    return poll


def _small(ours: Client, theirs: Client | None, count: int) -> Iterator[Row]:
    def rate(client: Client) -> float:
        poll, start_time = _polls(client), time.perf_counter()
        for number in range(count * 10):
            poll(number)
        return count * 10 / (time.perf_counter() - start_time)

    mine = rate(ours)
    row = Row("small requests (Traefik polling)", "1/s", mine, aim=f">= {POLLS_PER_S}")
    row = replace(row, is_ok=mine >= POLLS_PER_S)
    yield _with_peer(row, None if theirs is None else rate(theirs))


def _writes(cluster: sync.Cluster, directory: Path, count: int) -> Row:
    """Compare write latency with and without a client that polls 1,000 times per second."""
    with _polling(directory / "raft/docker.sock") as is_polling:
        ratios = []
        for _ in range(ROUNDS):
            alone = percentile(_write(cluster, count), 0.5)
            is_polling.set()
            ratios.append(percentile(_write(cluster, count), 0.5) / alone)
            is_polling.clear()
    ratio = percentile(ratios, 0.5)
    return at_most(f"write latency at {POLLS_PER_S} requests/s, relative to idle", "", ratio, 1.2)


@contextmanager
def _polling(path: Path) -> Iterator[Event]:
    """Start a process that polls while the yielded event is set."""
    context = multiprocessing.get_context("spawn")
    is_polling = context.Event()
    process = context.Process(target=_poll, args=(path, is_polling), daemon=True)
    process.start()
    try:
        yield is_polling
    finally:
        process.kill()
        process.join()


def _poll(path: Path, is_polling: Event) -> None:
    poll = _polls(Client(path))
    while True:
        is_polling.wait()
        number, start_time = 0, time.perf_counter()
        while is_polling.is_set():
            poll(number)
            number += 1
            ahead = number / POLLS_PER_S - (time.perf_counter() - start_time)
            if ahead > 0:
                time.sleep(ahead)


def _write(cluster: sync.Cluster, count: int) -> list[float]:
    times = []
    for number in range(count):
        start_time = time.perf_counter()
        cluster.services.scale("s0", REPLICAS + number % 2)
        times.append(time.perf_counter() - start_time)
    return times


def _manager_pid(directory: Path) -> int:
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            try:
                command = (entry / "cmdline").read_bytes()
            except OSError:
                continue
            if str(directory).encode() in command and b"skep.manager.main" in command:
                return int(entry.name)
    raise AssertionError(f"no manager is running in {directory}")


def _pss_mb(pid: int) -> float:
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    [kilobytes] = [line.split()[1] for line in lines if line.startswith("Pss:")]
    return int(kilobytes) / 1024


if __name__ == "__main__":
    main()
