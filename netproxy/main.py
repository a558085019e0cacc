"""The netproxy process: `python -m skep.netproxy.main`.

On SIGTERM it stops relaying after a short drain period. Tasks, DNS and all kernel state are
unaffected. `--clean` removes all netproxy resources from this machine, and fails if netproxy or any
task is running on the node.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import logging
import os
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from prometheus_client import REGISTRY

from skep import telemetry
from skep.domain.address import READINESS_PORT, parse_host
from skep.domain.base import ClusterId, NodeId, Pairs
from skep.domain.host_networks import EGRESS_ATTRIBUTE
from skep.domain.messages.attach import TrafficCount, router_directory
from skep.domain.rows.nodes import MTU_ATTRIBUTE, OverlayPorts
from skep.errors import Rejected, Retryable
from skep.identity.adapters.credentials import Credentials, check_identity_release
from skep.identity.adapters.tls import open_identity
from skep.netproxy.adapters import status, workercalls
from skep.netproxy.adapters.cleanup import clean, open_state_dir
from skep.netproxy.adapters.metrics import Metrics
from skep.netproxy.adapters.options import (
    Options,
    connection_limit,
    default_workers,
    node_config,
    parse_options,
)
from skep.netproxy.core import traffic
from skep.netproxy.core.dataplane import Dataplane
from skep.netproxy.core.holding import Holder
from skep.netproxy.core.probes import Prober
from skep.netproxy.core.stats import Stats
from skep.netproxy.dns.adapters.client import DnsClient
from skep.netproxy.endpoint_watcher.actor import (
    EndpointWatcher,
    Identity,
    Message,
    Progress,
    RootDropped,
    make_mailbox,
)
from skep.netproxy.endpoint_watcher.core.endpoints import RetryReached
from skep.netproxy.ipc.adapters.client import SOCKET_PATH_LIMIT_BYTES
from skep.netproxy.linux.exchange import ExchangeRunner
from skep.netproxy.network.calls import worker_calls
from skep.netproxy.network.node import NodeNetwork
from skep.netproxy.readiness.adapters.server import ReadinessServer
from skep.netproxy.readiness.core import Readiness
from skep.netproxy.relay.adapters.plane import DNS_PORT, HIGH_DNS_PORT, RelayPlane
from skep.netproxy.relay.adapters.pool import Relay, RelayConfig
from skep.netproxy.router.adapters.server import RouterServer
from skep.rpc.transport import GrpcTransport
from skep.runtime import malloc, quarantine
from skep.runtime.env import Env, Listener, Service, real_env
from skep.runtime.memlock import lock_code
from skep.runtime.processlog import configure_logging
from skep.runtime.shutdown import run_daemon, stop_on_signals
from skep.runtime.supervisor import Child, Supervisor

if TYPE_CHECKING:
    from skep.netproxy.kernel.host.adapters.host import Host
    from skep.netproxy.kernel.host.adapters.router_hold import RouterHold

log = logging.getLogger("skep.netproxy")

# Long enough for in-flight requests to finish, even on a busy machine. If connections stay open,
# published ports are unavailable for this long.
DRAIN_S = 2.0
# Stall detection is not urgent, because this process forwards only held connections.
STALLS_PERIOD_S = 1.0
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


@dataclass(frozen=True, slots=True)
class _Plane:
    """A data plane and its plane-specific settings. See `NodeNetwork` for `dns_address`."""

    dataplane: Dataplane
    notes: Pairs
    dns_address: Callable[[int], tuple[str, int]] | None = None
    stats: Callable[[], Stats] = Stats
    prober: Prober | None = None
    live_notes: Callable[[], Pairs] = tuple
    host: Host | None = None
    router_hold: RouterHold | None = None


async def _open_plane(env: Env, options: Options, relay: Relay) -> _Plane:
    """Initialize the configured data plane. Raises Rejected or OSError on failure."""
    if options.plane == "kernel":
        # Imported here because it takes 0.1 s and 13 MB to load.
        from skep.netproxy.kernel.adapters.plane import KernelPlane
        from skep.netproxy.kernel.adapters.prober import KernelProber
        from skep.netproxy.kernel.host.adapters.router_hold import RouterHold
        from skep.netproxy.kernel.wireguard.adapters.device import prepare_encryption

        encryption = await prepare_encryption(env)
        log.info("encryption=%r", encryption.note)
        kernel = KernelPlane(env, node_config(options), NodeId(options.node_id), relay, encryption)
        await kernel.open(options.vip, options.ports, count_traffic=options.vip_traffic)
        ports = OverlayPorts(options.vxlan_port, options.wireguard_port)
        notes = workercalls.kernel_notes(kernel.mode_descriptions, ports.attributes)
        return _Plane(
            kernel,
            (*notes, (EGRESS_ATTRIBUTE, options.egress_subnet)),
            stats=kernel.stats,
            host=kernel.host,
            router_hold=RouterHold(options.node_id),
            prober=KernelProber(node_config(options), env.rng.randbytes(8)),
            live_notes=lambda: (
                *encryption.notes(kernel.find_port_conflict()),
                (MTU_ATTRIBUTE, str(kernel.underlay_mtu)),
            ),
        )
    port = DNS_PORT if _can_bind_privileged_ports() else HIGH_DNS_PORT
    plane = RelayPlane(relay, *options.loopback, port)
    return _Plane(plane, workercalls.relay_notes(), plane.dns_address)


async def serve(options: Options) -> int:
    """Run netproxy until it receives a signal, and return the exit status."""
    stop = asyncio.Event()
    failures: list[BaseException] = []
    stop_on_signals(stop.set)

    def on_failure(error: BaseException) -> None:
        failures.append(error)
        stop.set()

    credentials = open_identity(Path(options.identity))
    disk = open_state_dir(options.state_dir)
    env: Env = real_env(options.name or options.node_id, GrpcTransport((), credentials), disk)
    relay = Relay(env, _relay_config(options))
    plane = await _open_plane(env, options, relay)
    names = DnsClient(env, Path(options.state_dir) / "dns.sock")
    ids = (ClusterId(options.cluster_id), NodeId(options.node_id))
    network = NodeNetwork(env, ids, plane.dataplane, names, plane.dns_address)
    identity = Identity(
        *ids, options.managers, env.ids.new_id(), options.address, _boot_id(options)
    )
    progress, mailbox = Progress(), make_mailbox()
    _start_probes(env, options, plane, network, progress)

    def post(message: Message) -> None:
        env.spawn("post", mailbox.put(message))

    env.spawn("identity", credentials.watch(env, partial(post, RootDropped())))
    watcher = Child(
        "follow", mailbox, lambda: EndpointWatcher(env, mailbox, identity, network, progress)
    )
    supervisor = Supervisor(env, "netproxy", (watcher,), on_failure)
    metrics = Metrics(progress, relay, supervisor, plane.stats, network.paths.list_measured)
    _serve_metrics(options, credentials, metrics)
    router = await _serve_router(options, network, plane, metrics, partial(post, RetryReached()))
    network.holder.create = partial(_start_holder, env, plane, relay, router, progress, post)
    supervisor.start()

    readiness = _create_readiness(env, options, network, progress, router)
    _connect_checks(
        network,
        plane.host,
        partial(post, RetryReached()),
        lambda: (*names.warnings(), *readiness.warnings),
    )
    background = (
        telemetry.watch_loop(env, STALLS_PERIOD_S),
        env.spawn("readiness", readiness.run()),
        env.spawn("audit", network.audit()),
        env.spawn("losses", network.dead_nodes.run()),
        env.spawn("departures", network.departures.run()),
        env.spawn("paths", network.paths.run()),
    )
    handlers = _add_handlers(
        env, options, worker_calls(network, ids[1], plane.dataplane), plane, network
    )
    handlers = workercalls.add_traffic_handler(
        handlers, partial(_traffic, plane.stats, relay), router.counters if router else None
    )
    calls = await _listen(
        env, options.attach, status.add_status_handler(handlers, progress, network)
    )
    log.info(
        "netproxy=%s state=started address=%s plane=%s",
        *(env.node, options.address, options.plane),
    )
    lock_code()
    gc.collect()
    gc.freeze()

    await stop.wait()
    log.info("netproxy=%s state=stopping connections=%d", env.node, relay.totals.connections)
    for task in background:
        task.cancel()
    if calls is not None:
        await calls.close()
    if router is not None:
        router.close()
    await supervisor.stop()
    await plane.dataplane.close(DRAIN_S)
    await names.close(leave=True)
    disk.close()
    log.info("netproxy=%s state=stopped", env.node)
    return 1 if failures else 0


def _start_holder(  # noqa: PLR0913 - part of the process's object graph
    env: Env,
    plane: _Plane,
    relay: Relay,
    router: RouterServer | None,
    progress: Progress,
    post: Callable[[Message], None],
) -> Holder:
    from skep.netproxy.adapters import sleep

    sockets = sleep.create_sockets(env, plane.dataplane, relay, router)
    monitor = sleep.start_monitor(env, relay.config.node_id, sockets, progress, post)
    REGISTRY.register(sleep.HolderMetrics(monitor))
    return monitor


def _boot_id(options: Options) -> str:
    return BOOT_ID.read_text().strip() if options.mesh_mtu else ""


def _start_probes(
    env: Env, options: Options, plane: _Plane, network: NodeNetwork, progress: Progress
) -> None:
    if plane.prober is None:
        return
    network.paths.open(plane.prober)
    if options.mesh_mtu:
        from skep.netproxy.adapters.mesh import MeshMaintainer
        from skep.netproxy.kernel.adapters.plane import KernelPlane

        assert isinstance(plane.dataplane, KernelPlane)
        mesh = MeshMaintainer(env, plane.dataplane, network.paths, lambda: progress.is_duplicate)
        network.paths.on_round = mesh.handle_round


def _create_readiness(
    env: Env,
    options: Options,
    network: NodeNetwork,
    progress: Progress,
    router: RouterServer | None,
) -> ReadinessServer:
    async def check() -> Readiness:
        is_router_serving = router is not None and await router.is_serving()
        return status.find_readiness(env.now(), progress, network, is_router_serving)

    # In the relay data plane, the nodes share one machine.
    host = "" if options.plane == "kernel" else parse_host(options.address)
    return ReadinessServer(env, (host, READINESS_PORT), check)


def _connect_checks(
    network: NodeNetwork,
    host: Host | None,
    on_change: Callable[[], None],
    find_other_warnings: Callable[[], tuple[str, ...]] = tuple,
) -> None:
    network.checks.on_drift_changed = network.paths.on_change = on_change
    if host is not None:

        async def find_warnings() -> tuple[str, ...]:
            return (*await host.warnings(), *find_other_warnings())

        host.on_changed = network.checks.request_check
        network.find_warnings = find_warnings
        network.on_lost_nodes = host.set_lost_nodes


def _add_handlers(
    env: Env, options: Options, calls: Service, plane: _Plane, network: NodeNetwork
) -> Service:
    """Return `calls` with the handlers for node attributes and ingress router ports.

    It also lets the node take part in preflight checks.
    """
    calls = workercalls.add_facts_handler(
        calls, plane.notes, Path(options.state_dir), plane.live_notes
    )
    network.run_exchange = ExchangeRunner().run
    router_host = "" if options.plane == "kernel" else parse_host(options.address)
    ports = workercalls.RouterPorts(env, router_host, lambda: network.service_ports)
    if plane.router_hold is not None:
        ports.on_starting = plane.router_hold.hold
    return workercalls.add_router_ports_handler(calls, ports)


def _traffic(stats: Callable[[], Stats], relay: Relay) -> Iterator[TrafficCount]:
    relayed = {
        key: (totals.connections, sum(totals.errors.values()), sum(totals.received))
        for key, totals in tuple(relay.totals.services.items())
    }
    return itertools.chain(traffic.kernel_counts(stats()), traffic.relay_counts(relayed))


def _serve_metrics(options: Options, credentials: Credentials, metrics: Metrics) -> None:
    REGISTRY.register(metrics)
    telemetry.serve(options.metrics, credentials)
    telemetry.watch_certificate(credentials)
    telemetry.watch_records(lambda: quarantine.count((Path(options.state_dir),)))
    telemetry.watch_gc()


def _relay_config(options: Options) -> RelayConfig:
    return RelayConfig(
        node_id=NodeId(options.node_id),
        # In the kernel data plane, the route to a task determines the source address of connections
        # to it.
        host="" if options.plane == "kernel" else parse_host(options.address),
        connection_limit=connection_limit(),
        workers=options.relay_workers or default_workers(),
        start_on_demand=options.plane == "kernel",
    )


async def _serve_router(
    options: Options,
    network: NodeNetwork,
    plane: _Plane,
    metrics: Metrics,
    reapply: Callable[[], None],
) -> RouterServer | None:
    """Start the server for the node's ingress router, if one is configured."""
    directory = router_directory(options.attach)
    if not directory:
        return None
    # In a mesh, the node's address may change.
    host = "127.0.0.1" if options.mesh_mtu else parse_host(options.address)
    addressing = plane.dataplane.addressing
    on_ready = None if plane.router_hold is None else plane.router_hold.release
    router = RouterServer(Path(directory), addressing, host, on_ready)
    try:
        await router.start()
    except OSError as error:
        # The directory's contents can be regenerated, so a problem with it must not block traffic
        # to other services.
        quarantine.quarantine_path(Path(directory).parent, Path(directory), error)
        router = RouterServer(Path(directory), addressing, host, on_ready)
        await router.start()
    metrics.requests = lambda: router.counters.latest
    network.on_applied, router.on_due = router.update, reapply
    network.on_router_files = router.set_files
    return router


def _can_bind_privileged_ports() -> bool:
    first = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")
    return os.geteuid() == 0 or (first.exists() and int(first.read_text()) <= DNS_PORT)


async def _listen(env: Env, address: str, service: Service) -> Listener | None:
    """Listen for calls from this node's worker.

    The socket is accessible only to its owner, because the calls run as root.
    """
    if not address:
        return None
    path = Path(address.removeprefix("unix:"))
    if len(str(path).encode()) > SOCKET_PATH_LIMIT_BYTES:
        raise Rejected(
            f"invalid --attach {address}: socket path must be at most {SOCKET_PATH_LIMIT_BYTES} "
            "bytes; use a shorter directory"
        )
    quarantine.quarantine_if_directory(path)
    # The directory's permissions keep other users out until the mode is set.
    listener = await env.transport.listen(address, service)
    os.chmod(path, 0o600)
    return listener


def main(arguments: list[str] | None = None) -> int:
    """Parse the options, run netproxy, and return the exit status."""
    configure_logging()
    malloc.configure()
    try:
        options = parse_options(sys.argv[1:] if arguments is None else arguments)
        if options.identity:
            check_identity_release(Path(options.identity))
        runner = asyncio.Runner(loop_factory=_loop_factory(options.loop))
        if options.clean:
            return run_daemon(runner, clean(options))
        with status.recording_exit_reason(options.state_dir):
            return run_daemon(runner, serve(options))
    except Rejected as error:
        print(f"netproxy: {error}", file=sys.stderr)
        return 2
    except (OSError, Retryable) as error:
        print(f"netproxy: {error}", file=sys.stderr)
        return 1


def _loop_factory(name: str) -> type[asyncio.AbstractEventLoop] | None:
    if name == "asyncio":
        return None
    import uvloop

    return uvloop.Loop


if __name__ == "__main__":
    sys.exit(main())
