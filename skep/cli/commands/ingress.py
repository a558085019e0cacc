"""`skep ingress ...`."""

from __future__ import annotations

import shutil
import sys
import time
from pathlib import Path

from skep.cli.cluster import session
from skep.cli.context import contextfile
from skep.cli.errors import Exit, Failure
from skep.cli.parser.network import (
    IngressDisableOptions,
    IngressEnableOptions,
    IngressListOptions,
    IngressRetryOptions,
)
from skep.cli.spec import lists
from skep.cli.spec.ingress import Router, is_on_one_machine, router_spec
from skep.cli.terminal import output
from skep.cli.views import ingress as views
from skep.cli.views.table import show
from skep.client import Cluster, NotFound
from skep.domain import ingress
from skep.domain.address import SKEP_PORTS
from skep.domain.base import Pairs, lookup, pairs
from skep.domain.ingress import is_router
from skep.domain.rows.objects import Service
from skep.domain.spec.service import DOCKER, PROCESS, PortMode, ServiceSpec
from skep.explain.port_override import advise_override, is_http

IMAGE = "traefik:v3.7"
ACME_DIRECTORIES = {
    "letsencrypt": "https://acme-v02.api.letsencrypt.org/directory",
    "letsencrypt-staging": "https://acme-staging-v02.api.letsencrypt.org/directory",
}


def enable(options: IngressEnableOptions) -> None:
    """Create or update the router service, and wait for it to converge."""

    async def script(cluster: Cluster) -> None:
        from skep.cli.cluster import service_wait

        _validate(options)
        await _check_ports(cluster, options)
        nodes = await cluster.nodes.list()
        engine = options.engine or (DOCKER if options.image else PROCESS)
        if engine == DOCKER:
            program = options.image or IMAGE
        else:
            is_local = contextfile.target(options).managers is None
            program = options.program or (_find_traefik() if is_local else "traefik")
        constraints = tuple(options.constraint)
        if options.node:
            for ref in options.node:
                await cluster.nodes.update(ref, labels_set={ingress.NODE_LABEL: "true"})
            constraints += (f"node.labels.{ingress.NODE_LABEL}==true",)
        router = Router(
            engine=engine,
            program=program,
            http_port=options.http_port,
            https_port=options.https_port,
            constraints=constraints,
            labels=_acme_labels(options),
            settings=lists.named_values("--set", options.set),
        )
        spec = router_spec(router, shares_machine=is_on_one_machine(nodes))
        service = await _deploy_router(cluster, spec)
        print(service.name, flush=True)
        if not options.detach:
            limits = await service_wait.compute_limits(cluster, options.timeout, [service.spec])
            await service_wait.converge(
                cluster,
                {service.id: service.revision},
                limits,
                stable_s=1.0,
                quiet=options.quiet,
            )

    session.run(options, script)


def _validate(options: IngressEnableOptions) -> None:
    if options.image and (options.program or options.engine == PROCESS):
        raise Failure("--image cannot be used with --program or --engine process", Exit.USAGE)
    if options.program and options.engine == DOCKER:
        raise Failure("--program requires --engine process; use --image instead", Exit.USAGE)
    if options.http_port == options.https_port:
        raise Failure("--http-port and --https-port must be different", Exit.USAGE)
    for port in (options.http_port, options.https_port):
        if port in SKEP_PORTS:
            reserved = f"{SKEP_PORTS[0]} to {SKEP_PORTS[-1]}"
            raise Failure(
                f"cannot use port {port}: ports {reserved} are reserved for Skep on all nodes",
                Exit.USAGE,
            )


def _acme_labels(options: IngressEnableOptions) -> Pairs:
    """Return the labels that configure the ACME certificate authority."""
    if options.certificates is None:
        if options.email or options.ca_file:
            raise Failure("--email and --ca-file require --certificates", Exit.USAGE)
        return ()
    server = ACME_DIRECTORIES.get(options.certificates, options.certificates)
    if not server.startswith("https://"):
        names = ", ".join(ACME_DIRECTORIES)
        raise Failure(f"invalid --certificates: must be {names}, or an https:// URL", Exit.USAGE)
    labels = {ingress.ACME_SERVER: server, ingress.ACME_EMAIL: options.email}
    if options.ca_file:
        try:
            labels[ingress.ACME_ROOT] = Path(options.ca_file).read_text("ascii")
        except (OSError, ValueError) as error:
            raise Failure(f"--ca-file {options.ca_file}: {error}", Exit.USAGE) from None
    return pairs((name, value) for name, value in labels.items() if value)


def _find_traefik() -> str:
    """Return the path of the Traefik binary on this machine, for a local cluster."""
    path = shutil.which("traefik") or shutil.which("traefik", path=Path(sys.executable).parent)
    if path is None:
        raise Failure(
            "Traefik is not installed on this machine; use --engine docker to run the official "
            "image, or install Traefik 3.7.15 or a later 3.7 release from "
            "https://github.com/traefik/traefik/releases, and add it to PATH or pass --program"
        )
    return path


async def _check_ports(cluster: Cluster, options: IngressEnableOptions) -> None:
    """Check that no service publishes the router's ports.

    The router listens on the host network, so the managers do not detect such a conflict.
    """
    router_ports = (options.http_port, options.https_port)
    stacks = {stack.id: stack.name for stack in await cluster.stacks.list()}
    for view in await cluster.services.list():
        stack = stacks.get(view.service.stack_id, "") if view.service.stack_id else ""
        for port in sorted(view.service.effective_ports, key=lambda port: not is_http(port)):
            if port.published in router_ports and port.mode in PortMode:
                advice = advise_override(view.service.spec, stack) if is_http(port) else ""
                remedy = f"deploy stack {stack} without it, and try again; {advice}"
                raise Failure(
                    f"port {port.published} is required by the router but is already published by "
                    f"service {view.service.name}; use --http-port and --https-port, or "
                    f"{remedy if advice else 'unpublish it'}"
                )


async def _deploy_router(cluster: Cluster, spec: ServiceSpec) -> Service:
    try:
        existing = (await cluster.services.get(spec.name)).service
    except NotFound:
        return await cluster.services.create(spec)
    if not is_router(existing.spec):
        raise Failure(
            f"the router needs the name {spec.name!r}, but a service with that name already "
            "exists; remove it, or recreate it under another name"
        )
    return await cluster.services.change(existing.id, lambda _: spec)


def disable(options: IngressDisableOptions) -> None:
    """Remove the router service."""

    async def script(cluster: Cluster) -> None:
        router = next((v for v in await cluster.services.list() if is_router(v.service.spec)), None)
        if router is None:
            output.note("ingress is not enabled")
            return
        response = await cluster.services.remove(router.service.id)
        for node in await cluster.nodes.list():
            if any(key == ingress.NODE_LABEL for key, _ in node.labels):
                await cluster.nodes.update(node.id, labels_removed=(ingress.NODE_LABEL,))
        print(response.name)
        if not options.detach:
            from skep.cli.cluster import service_wait

            await service_wait.wait_until_removed(
                cluster, {response.id: response.name}, options.timeout
            )

    session.run(options, script)


@session.on_cluster
async def retry(cluster: Cluster, options: IngressRetryOptions) -> None:
    """Retry failed certificate orders, and print each host that gets a certificate."""
    hosts = await cluster.secrets.retry_certificates()
    if not hosts:
        output.note("no certificate order has failed")
    if options.detach:
        return
    pending, problems = set(hosts), []
    deadline = cluster.clock.now() + options.timeout
    while pending and cluster.clock.now() < deadline:
        await cluster.clock.sleep(session.POLL_INTERVAL_S)
        for secret in await cluster.secrets.list():
            labels = dict(secret.labels)
            host = labels.get(ingress.HOST)
            if host in pending and labels.get(ingress.NEXT_NS) != ingress.RETRY_NOW:
                pending.remove(host)
                if problem := labels.get(ingress.PROBLEM):
                    problems.append(f"cannot obtain a certificate for {host}: {problem}")
                else:
                    print(host, flush=True)
    if pending:
        problems.append(f"still ordering for {', '.join(sorted(pending))}; see 'skep ingress ls'")
    if problems:
        raise Failure("\n".join(problems), Exit.TIMED_OUT if pending else Exit.ERROR)


@session.on_cluster
async def ls(cluster: Cluster, options: IngressListOptions) -> None:
    """List hosts with their services and certificates."""
    services = await cluster.services.list(allow_stale=options.stale)
    secrets = await cluster.secrets.list(allow_stale=options.stale)
    router = next((view for view in services if is_router(view.service.spec)), None)
    if router is None:
        output.note("ingress is not enabled; enable it with 'skep ingress enable'")
    elif router.running < router.desired:
        output.note(
            f"the router is running on {router.running} of {router.desired} nodes; see 'skep "
            f"why service/{router.service.name}'"
        )
    running = [view.service for view in services if not view.service.is_removing]
    listing = views.hosts(running, secrets, time.time())
    show(listing.rows, views.FIELDS, options, key="host")
    if router is not None and lookup(router.service.spec.labels, ingress.ACME_SERVER) is None:
        without_certificate = [
            row.host for row in listing.rows if row.is_https and not (row.expires_s or row.is_own)
        ]
        if without_certificate:
            output.note(
                f"no certificates are requested for {', '.join(without_certificate)}; see 'skep "
                "ingress enable --certificates'"
            )
    for line in listing.notes:
        output.note(line)
