"""`skep ingress ...`."""

from __future__ import annotations

import re
import shlex
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from skep.cli.cluster import session
from skep.cli.context import contextfile
from skep.cli.errors import Exit, Failure
from skep.cli.parser.network import (
    DomainAddOptions,
    DomainRemoveOptions,
    IngressDisableOptions,
    IngressEnableOptions,
    IngressListOptions,
    IngressRetryOptions,
)
from skep.cli.spec import lists
from skep.cli.terminal import output
from skep.cli.views.table import show
from skep.client import Cluster, routers
from skep.client.adapters.traefik import find_local_traefik
from skep.client.hosts import HostRow, describe_certificate, list_hosts
from skep.client.router_spec import Router, is_on_one_machine, read_router, router_spec
from skep.domain import ingress
from skep.domain.base import Pairs, lookup
from skep.domain.ingress import is_router
from skep.domain.spec.service import DOCKER, PROCESS
from skep.listing.fields import Field, Fields

_FIELDS: Fields[HostRow] = (
    Field("host", "HOST", lambda row: row.host),
    Field("services", "SERVICES", lambda row: row.services, ", ".join),
    Field("https", "HTTPS", lambda row: row.is_https, lambda value: "yes" if value else "no"),
    Field("certificate", "CERTIFICATE", describe_certificate),
    Field("certificate_expires", "", lambda row: row.expires_s),
    Field("dns_provider", "", lambda row: row.dns_provider),
    Field("problem", "PROBLEM", lambda row: row.problem),
)


def enable(options: IngressEnableOptions) -> None:
    """Create or update the router service, and wait for it to converge."""

    async def script(cluster: Cluster) -> None:
        from skep.cli.cluster import service_wait

        _validate(options)
        trusted_proxies = routers.parse_trusted_proxies(options.trusted_proxy)
        await routers.check_ports(cluster, options.http_port, options.https_port)
        nodes = await cluster.nodes.list()
        existing = await routers.find_router(cluster)
        default = existing.spec.task.engine if existing else routers.choose_default(nodes).engine
        implied = DOCKER if options.image else PROCESS if options.program else default
        engine = options.engine or implied
        if engine == DOCKER:
            program = options.image or routers.IMAGE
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
            trusted_proxies=trusted_proxies,
        )
        spec = router_spec(router, shares_machine=is_on_one_machine(nodes))
        service = await routers.deploy_router(cluster, spec)
        if existing:
            _warn_about_reset(read_router(existing.spec), router)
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


def _warn_about_reset(old: Router, new: Router) -> None:
    def identify(flag: str, value: str) -> tuple[str, str]:
        """Return what a new option must repeat to replace this one."""
        if flag == "--set":
            return flag, value.partition("=")[0]
        return flag, value if flag in ("--constraint", "--trusted-proxy") else ""

    given = {identify(*option) for option in routers.list_options(new)}
    omitted = (option for option in routers.list_options(old) if identify(*option) not in given)
    if text := shlex.join(word for option in omitted for word in option):
        output.warn(f"omitted options were reset; to keep them, run the command again with: {text}")


def _validate(options: IngressEnableOptions) -> None:
    if options.image and (options.program or options.engine == PROCESS):
        raise Failure("--image cannot be used with --program or --engine process", Exit.USAGE)
    if options.program and options.engine == DOCKER:
        raise Failure("--program requires --engine process; use --image instead", Exit.USAGE)


def _acme_labels(options: IngressEnableOptions) -> Pairs:
    """Return the labels that configure the ACME certificate authority."""
    if options.certificates is None:
        if options.email or options.ca_file:
            raise Failure("--email and --ca-file require --certificates", Exit.USAGE)
        return ()
    try:
        root = Path(options.ca_file).read_text("ascii") if options.ca_file else ""
    except (OSError, ValueError) as error:
        raise Failure(f"--ca-file {options.ca_file}: {error}", Exit.USAGE) from None
    return routers.build_acme_labels(options.certificates, options.email, root)


def _find_traefik() -> str:
    """Return the path of the Traefik binary on this machine, for a local cluster."""
    path = find_local_traefik()
    if path is None:
        raise Failure(
            "Traefik is not installed on this machine; use --engine docker to run the official "
            "image, or install Traefik 3.7.15 or a later 3.7 release from "
            "https://github.com/traefik/traefik/releases, and add it to PATH or pass --program"
        )
    return path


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
    if not options.detach:
        await _wait_for_orders(cluster, hosts, options.timeout)


def add_domain(options: DomainAddOptions) -> None:
    """Add a domain or replace its settings, and wait for its certificate."""
    domain, credentials = _normalize(options.domain), _read_credentials(options.credentials)

    async def script(cluster: Cluster) -> None:
        await cluster.secrets.add_domain(
            domain, provider=options.provider, credentials=credentials, resolvers=options.resolver
        )
        if not options.detach:
            output.note("ordering the certificate, which can take a few minutes")
            await _wait_for_orders(cluster, [ingress.domain_subject(domain)], options.timeout)

    session.run(options, script)


@session.on_cluster
async def remove_domain(cluster: Cluster, options: DomainRemoveOptions) -> None:
    """Remove a domain and its credentials."""
    print((await cluster.secrets.remove_domain(_normalize(options.domain))).name)


def _normalize(domain: str) -> str:
    return domain.lower().removesuffix(".")


def _read_credentials(path: str) -> dict[str, str]:
    """Read NAME=VALUE lines. A value may be quoted, but has no escapes or references."""
    try:
        data = sys.stdin.buffer.read() if path == "-" else Path(path).read_bytes()
        text = data.decode("utf-8-sig")
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", "it is not UTF-8 text")
        raise Failure(f"--credentials {path}: {reason}", Exit.USAGE) from None
    credentials = {}
    for number, line in enumerate(text.splitlines(), 1):
        if match := re.fullmatch(r"""(?:export +)?(\w+) *= *(["']?)(.*)\2""", line.strip()):
            credentials[match[1]] = match[3]
        elif line.strip() and not line.lstrip().startswith("#"):
            raise Failure(f"--credentials {path}: line {number} is not NAME=VALUE", Exit.USAGE)
    return credentials


async def _wait_for_orders(cluster: Cluster, hosts: Iterable[str], timeout_s: float) -> None:
    """Print each host that gets a certificate. Raises Failure if a requested order does not."""
    pending, problems = set(hosts), []
    deadline = cluster.clock.now() + timeout_s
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
    listing = list_hosts(running, secrets, time.time())
    show(listing.rows, _FIELDS, options, key="host")
    if router is not None and lookup(router.service.spec.labels, ingress.ACME_SERVER) is None:
        without_certificate = [row.host for row in listing.rows if row.needs_certificate]
        if without_certificate:
            output.note(
                f"no certificates are requested for {', '.join(without_certificate)}; see 'skep "
                "ingress enable --certificates'"
            )
    for line in listing.notes:
        output.note(line)
