"""Compare the relay with HAProxy, nginx and docker-proxy.

Each proxy uses as many processes or threads as the relay has workers, except for docker-proxy,
where the Go runtime decides. They are measured on loopback, as in the relay data plane, and across
veth links. In the second case, the proxy node also routes the direct path, so that both paths cross
the same links.
"""

from __future__ import annotations

import json
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.net import load
from bench.net.figures import BULK, KEEP_ALIVE, NEW, Aims, BadOutput, compare
from bench.net.kernel import ONCE, QUICK, ROUNDS
from bench.net.load import BULK_PORT, WEB_PORT, ProcessGroup, Target, process_group, start_servers
from bench.net.relayhost import WEB
from bench.report import Effort, Row, failed, skipped
from skep.netproxy.adapters.options import default_workers
from tests.support.netns import NETNS_DIR, run_in, unavailable_reason

SKEP, DIRECT, HAPROXY, NGINX, DOCKER = "relay", "direct", "HAProxy", "nginx stream", "docker-proxy"
NO_AIMS = dict.fromkeys((KEEP_ALIVE, NEW, BULK), Aims())
AIMS = {
    HAPROXY: NO_AIMS,
    NGINX: NO_AIMS,
    DOCKER: {KEEP_ALIVE: Aims(1.0), NEW: Aims(), BULK: Aims(1.0)},
}
STREAM_MODULE = Path("/usr/lib/nginx/modules/ngx_stream_module.so")
HAPROXY_TEXT = """\
global
  nbthread {workers}
  maxconn 4000
defaults
  mode tcp
  option splice-auto
  timeout connect 5s
  timeout client 60s
  timeout server 60s
"""
NGINX_TEXT = """\
load_module {module};
daemon off; worker_processes {workers}; pid {folder}/stream.pid;
error_log {folder}/stream.log crit;
events {{ worker_connections 16384; multi_accept on; }}
stream {{ tcp_nodelay on; {servers} }}
"""
_Made = AbstractContextManager["Topology"]


@dataclass(frozen=True)
class Topology:
    """The network namespaces and addresses used in a proxy benchmark."""

    clients: Path
    proxies: Path
    servers: Path
    host: str
    task: str


def measure_loopback(effort: Effort) -> Iterable[Row]:
    """Measure the proxies on loopback, as in the relay data plane."""
    yield from _measure("relay on loopback", _loopback, effort.select(ROUNDS, QUICK, ONCE))


def measure_links(effort: Effort) -> Iterable[Row]:
    """Measure the proxies between two veth links."""
    yield from _measure("relay on veth", _links, effort.select(ROUNDS, QUICK, ONCE))


def _measure(label: str, make: Callable[[], _Made], rounds: tuple[int, float]) -> Iterator[Row]:
    if why := unavailable_reason() or load.missing():
        yield skipped(label, why)
        return
    with make() as topology, tempfile.TemporaryDirectory() as directory:
        with process_group(Path(directory)) as started:
            start_servers(started, topology.servers, topology.task)
            load.tune(topology.clients)
            load.tune(topology.proxies)
            targets = {DIRECT: Target(topology.clients, topology.task)}
            for proxy, (check, start) in PROXIES.items():
                if reason := check():
                    yield skipped(f"{label}: {proxy}", reason)
                else:
                    targets[proxy] = start(started, topology)
            try:
                samples = load.measure_alternately(targets, *rounds)
            except BadOutput as error:
                yield failed(label, error)
                return
        yield from compare(label, samples[SKEP], (DIRECT, samples[DIRECT]), NO_AIMS)
        for proxy, aims in AIMS.items():
            if proxy in samples:
                yield from compare(label, samples[SKEP], (proxy, samples[proxy]), aims)


# ------------------------------------------------------------------------------------- proxies


def _relay(started: ProcessGroup, topology: Topology) -> Target:
    args = (topology.host, topology.task, str(default_workers()))
    command = (sys.executable, "-m", "bench.net.relayhost", *args)
    process = started.start(topology.proxies, "relay", *command)
    deadline = time.monotonic() + load.START_S
    while '"pids"' not in (text := started.output("relay")):
        if process.poll() is not None or time.monotonic() > deadline:
            raise BadOutput(f"the relay failed to start: {text[-500:]}")
        time.sleep(0.02)
    status = json.loads(next(line for line in text.splitlines() if line.startswith("{")))
    assert not status["errors"], status["errors"]
    return _target(topology, WEB)


def _haproxy(started: ProcessGroup, topology: Topology) -> Target:
    config = started.folder / "haproxy.cfg"
    text = HAPROXY_TEXT.format(workers=default_workers())
    for name, port, target in (("web", 9010, WEB_PORT), ("bulk", 9011, BULK_PORT)):
        text += f"listen {name}\n  bind {topology.host}:{port} backlog 8192\n"
        text += f"  server task {topology.task}:{target}\n"
    config.write_text(text)
    started.start(topology.proxies, "haproxy", "haproxy", "-db", "-f", str(config))
    return _target(topology, 9010)


def _nginx(started: ProcessGroup, topology: Topology) -> Target:
    servers = "".join(
        f"server {{ listen {topology.host}:{port} backlog=8192; proxy_pass "
        f"{topology.task}:{target}; }}"
        for port, target in ((9020, WEB_PORT), (9021, BULK_PORT))
    )
    text = NGINX_TEXT.format(
        module=STREAM_MODULE, workers=default_workers(), folder=started.folder, servers=servers
    )
    config = started.folder / "stream.conf"
    config.write_text(text)
    started.start(topology.proxies, "stream", "nginx", "-c", str(config))
    return _target(topology, 9020)


def _docker(started: ProcessGroup, topology: Topology) -> Target:
    for port, target in ((9030, WEB_PORT), (9031, BULK_PORT)):
        command = (
            # docker-proxy reports readiness to its parent on file descriptor 3.
            *("sh", "-c", 'exec "$@" 3>/dev/null', "sh", "docker-proxy", "-proto", "tcp"),
            *("-host-ip", topology.host, "-host-port", str(port)),
            *("-container-ip", topology.task, "-container-port", str(target)),
        )
        started.start(topology.proxies, f"docker-{port}", *command)
    return _target(topology, 9030)


def _target(topology: Topology, port: int) -> Target:
    """Return a proxy's target once it listens on `port` (web) and `port + 1` (bulk)."""
    for proxy_port in (port, port + 1):
        load.wait_for_port(topology.proxies, topology.host, proxy_port)
    return Target(topology.clients, topology.host, port, port + 1)


def _needs(*programs: str) -> Callable[[], str]:
    def check() -> str:
        absent = [name for name in programs if shutil.which(name) is None]
        return f"not installed: {', '.join(absent)}" if absent else ""

    return check


def _no_stream() -> str:
    return "" if STREAM_MODULE.exists() else f"nginx module {STREAM_MODULE.name} is not installed"


PROXIES: dict[str, tuple[Callable[[], str], Callable[[ProcessGroup, Topology], Target]]] = {
    SKEP: (_needs(), _relay),
    HAPROXY: (_needs("haproxy"), _haproxy),
    NGINX: (_no_stream, _nginx),
    DOCKER: (_needs("docker-proxy"), _docker),
}

# ------------------------------------------------------------------------------------ topology


@contextmanager
def _loopback() -> Iterator[Topology]:
    with _namespaces("lo") as (_, (only,)):
        yield Topology(only, only, only, "127.0.0.1", "127.1.0.1")


@contextmanager
def _links() -> Iterator[Topology]:
    with _namespaces("c", "p", "s") as (name, (clients, proxies, servers)):
        for inside, ours, other, theirs in (
            ("c", "10.50.0.1", "p", "10.50.0.254"),
            ("s", "10.50.1.2", "p", "10.50.1.254"),
        ):
            _ip(
                *("-n", f"{name}-{inside}", "link", "add", "eth0", "up", "type", "veth"),
                *("peer", f"to-{inside}", "netns", f"{name}-{other}"),
            )
            _ip("-n", f"{name}-{inside}", "addr", "add", f"{ours}/24", "dev", "eth0")
            _ip("-n", f"{name}-{other}", "addr", "add", f"{theirs}/24", "dev", f"to-{inside}")
            _ip("-n", f"{name}-{other}", "link", "set", f"to-{inside}", "up")
            _ip("-n", f"{name}-{inside}", "route", "add", "default", "via", theirs)
        run_in(proxies, Path("/proc/sys/net/ipv4/ip_forward").write_text, "1")
        yield Topology(clients, proxies, servers, "10.50.0.254", "10.50.1.2")


@contextmanager
def _namespaces(*parts: str) -> Iterator[tuple[str, list[Path]]]:
    name = f"skb-{secrets.token_hex(4)}"
    try:
        for part in parts:
            _ip("netns", "add", f"{name}-{part}")
            _ip("-n", f"{name}-{part}", "link", "set", "lo", "up")
        yield name, [NETNS_DIR / f"{name}-{part}" for part in parts]
    finally:
        for path in NETNS_DIR.glob(f"{name}-*"):
            _ip("netns", "delete", path.name)


def _ip(*args: str) -> None:
    subprocess.run(("ip", *args), check=True)
