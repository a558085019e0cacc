"""Builds the spec of the ingress router service, without I/O."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from skep.domain import ingress
from skep.domain.address import READINESS_LEAD_S
from skep.domain.base import SECOND_NS, Pairs, pairs
from skep.domain.messages.attach import ROUTER_FILE, ROUTER_PLUGIN, ROUTER_SOCKET
from skep.domain.messages.history import LATENCY_BOUNDS_S
from skep.domain.rows.nodes import Node
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.routing import HTTP, HTTPS
from skep.domain.spec.service import (
    DOCKER,
    Placement,
    RestartPolicy,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from skep.domain.spec.storage import Mount, MountKind

ROUTER_DIR = "{{.Node.Router}}"
CONTAINER_ROUTER_DIR = "/run/skep-router"
# Time for in-flight requests to finish when the router is replaced.
GRACE_NS = (READINESS_LEAD_S + 15) * SECOND_NS
# Service metrics cost about 7% of the router's throughput, and Traefik cannot limit them to the
# services in a canary release. These settings of Go's garbage collector recover some of it, at
# the cost of memory under load. See docs/guides/metrics.md.
GO_SETTINGS = (("GODEBUG", "gcshrinkstackoff=1"), ("GOGC", "200"))
# The user's settings follow this argument.
_LAST_FLAG = "--global.sendAnonymousUsage=false"
_TRUST_FLAG = "--entryPoints.{}.forwardedHeaders.trustedIPs="
_LEAD_FLAG = "--entryPoints.{}.transport.lifeCycle.requestAcceptGraceTimeout={}s"


class Router(NamedTuple):
    """The user's settings for the ingress router."""

    engine: str
    program: str
    """Path of the Traefik binary, or the Traefik image for the docker engine."""
    http_port: int = 80
    https_port: int = 443
    constraints: tuple[str, ...] = ()
    labels: Pairs = ()
    """Service labels that configure the ACME certificate authority."""
    settings: Pairs = ()
    """Additional Traefik static configuration."""
    trusted_proxies: tuple[str, ...] = ()
    """The networks whose `X-Forwarded-*` headers the router accepts."""


def is_on_one_machine(nodes: Iterable[Node]) -> bool:
    """Return whether the nodes use the relay data plane and share one machine.

    Each router must then listen only on its node's address, because virtual IPs are loopback
    addresses that use the services' own ports.
    """
    return any(node.description.address.startswith("127.") for node in nodes)


def router_spec(router: Router, *, shares_machine: bool) -> ServiceSpec:
    """Return the spec of the router service.

    The router uses the host network, so that it sees client addresses. It reaches tasks over the
    cluster's ingress network.
    """
    is_container = router.engine == DOCKER
    directory = CONTAINER_ROUTER_DIR if is_container else ROUTER_DIR
    host = "{{.Node.Address}}" if shares_machine else ""
    ping = f"--entryPoints.{ingress.PING}.address={host or '127.0.0.1'}:{ingress.PING_PORT}"
    program = "traefik" if is_container else router.program
    mount = Mount(
        kind=MountKind.BIND, source=ROUTER_DIR, target=CONTAINER_ROUTER_DIR, is_read_only=True
    )
    run = RunSpec(
        image=router.program if is_container else "",
        command=(program,),
        args=_arguments(router, directory, host, ping),
        env=GO_SETTINGS,
        working_dir=directory,
        stop_grace_ns=GRACE_NS,
        health=ingress.default_check(program, ping),
        mounts=(mount,) if is_container else (),
        container=ContainerSpec(network_mode="host"),
    )
    return ServiceSpec(
        name=ingress.SERVICE_NAME,
        task=TaskSpec(
            run=run,
            engine=router.engine,
            restart=RestartPolicy(delay_ns=SECOND_NS // 2),
            placement=Placement(constraints=router.constraints),
        ),
        mode=ServiceMode.GLOBAL,
        labels=pairs(
            (
                *router.labels,
                (ingress.ROUTER, "true"),
                (ingress.HTTP_PORT, str(router.http_port)),
                (ingress.HTTPS_PORT, str(router.https_port)),
            )
        ),
    )


def read_router(spec: ServiceSpec) -> Router:
    """Return the settings from which `router_spec` built a spec."""
    run = spec.task.run
    http_port, https_port = ingress.ports_of(spec) or (80, 443)
    end = run.args.index(_LAST_FLAG) if _LAST_FLAG in run.args else len(run.args)
    settings = (argument.removeprefix("--").partition("=") for argument in run.args[end + 1 :])
    flag = _TRUST_FLAG.format(HTTP)
    trusted = (text.removeprefix(flag) for text in run.args[:end] if text.startswith(flag))
    acme_labels = (ingress.ACME_SERVER, ingress.ACME_EMAIL, ingress.ACME_ROOT)
    return Router(
        engine=spec.task.engine,
        program=run.image if spec.task.engine == DOCKER else "".join(run.command[:1]),
        http_port=http_port,
        https_port=https_port,
        constraints=spec.task.placement.constraints,
        labels=tuple(label for label in spec.labels if label[0] in acme_labels),
        settings=tuple(
            (name, value if has_value else "true") for name, has_value, value in settings
        ),
        trusted_proxies=tuple(network for text in trusted for network in text.split(",")),
    )


def _arguments(router: Router, directory: str, host: str, ping: str) -> tuple[str, ...]:
    """Return Traefik's static configuration as command-line arguments.

    Args:
        router: The user's settings.
        directory: Traefik's working directory, with the files that netproxy writes for it.
        host: Address to listen on, or "" for all addresses.
        ping: Argument that sets the address of the health check.
    """
    trusted = ",".join(router.trusted_proxies)
    # A stopping router fails its health check, and so ends its node's readiness, but keeps serving.
    # Nodes that share a machine have no load balancer to wait for.
    lingering = () if host else (HTTP, HTTPS, ingress.PING)
    return (
        f"--entryPoints.{HTTP}.address={host}:{router.http_port}",
        f"--entryPoints.{HTTP}.asDefault=true",
        f"--entryPoints.{HTTPS}.address={host}:{router.https_port}",
        f"--entryPoints.{HTTPS}.asDefault=true",
        f"--entryPoints.{HTTPS}.http.tls=true",
        *(_TRUST_FLAG.format(name) + trusted for name in (HTTP, HTTPS) if trusted),
        *(_LEAD_FLAG.format(name, READINESS_LEAD_S) for name in lingering),
        ping,
        f"--ping.entryPoint={ingress.PING}",
        # netproxy polls this entry point for the applied configuration.
        f"--entryPoints.{ingress.PING}.observability.accessLogs=false",
        # Request metrics. See `skep.netproxy.router.core.requests`.
        "--metrics.prometheus=true",
        f"--metrics.prometheus.entryPoint={ingress.PING}",
        f"--metrics.prometheus.buckets={','.join(map(str, LATENCY_BOUNDS_S))}",
        "--metrics.prometheus.addRoutersLabels=true",
        "--metrics.prometheus.addEntryPointsLabels=false",
        f"{ingress.SERVICE_METRICS_FLAG}=true",
        # The full path can exceed the limit of 107 bytes for a Unix socket address.
        f"--providers.swarm.endpoint=unix:///proc/self/cwd/{ROUTER_SOCKET}",
        # netproxy long-polls: it delays the response until the configuration changes.
        "--providers.swarm.refreshSeconds=20ms",
        f"--providers.file.filename={directory}/{ROUTER_FILE}",
        "--providers.providersThrottleDuration=10ms",
        # Servers also close idle connections, most after 5 s and some after 2 s. A request sent at
        # that moment would be lost.
        "--serversTransport.forwardingTimeouts.idleConnTimeout=1s",
        # After this timeout, another task is tried.
        "--serversTransport.forwardingTimeouts.dialTimeout=2s",
        # Loaded from the working directory. See `skep.netproxy.router.core.headertimeout`.
        f"--experimental.localPlugins.{ROUTER_PLUGIN.rpartition('/')[2]}.moduleName={ROUTER_PLUGIN}",
        *ingress.PROGRESS_FLAGS,
        "--log.noColor=true",
        "--global.checkNewVersion=false",
        _LAST_FLAG,
        *(f"--{name}={value}" for name, value in router.settings),
    )
