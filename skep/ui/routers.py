"""Web UI actions for the ingress router and its certificates."""

from __future__ import annotations

import shlex

from skep.client import Cluster, routers
from skep.client.router_spec import Router, is_on_one_machine, read_router, router_spec
from skep.domain import ingress
from skep.domain.base import Pairs, lookup
from skep.domain.rows.nodes import has_engine
from skep.domain.rows.objects import Service
from skep.domain.rows.users import UserRole
from skep.domain.spec.service import DOCKER, PROCESS
from skep.explain import diff as differ
from skep.ui.accounts import compute
from skep.ui.calls import BadRequest, Change, Params, Plan, Result, optional_int, require_str
from skep.ui.forms import Field
from skep.ui.offers import Offer

_NONE, _OTHER, _DEFAULT_CA = "none", "other", "letsencrypt"


async def offer_https(cluster: Cluster) -> Offer:
    """Return the offer to enable certificates, and the router too if necessary."""
    service = await routers.find_namesake(cluster)
    values = await _read_values(cluster, service)
    if values["certificates"] == _NONE:
        values["certificates"] = _DEFAULT_CA
    return Offer("Enable HTTPS", "enable-ingress", values=values)


async def offer_settings(cluster: Cluster, router: Service | None) -> Offer:
    """Return the offer to enable the router, or to change the settings of an existing router."""
    values = await _read_values(cluster, router)
    if router is None:
        return Offer("Enable ingress", "enable-ingress", values=values)
    return Offer("Configure router", "enable-ingress", values=values)


async def _read_values(cluster: Cluster, service: Service | None) -> dict[str, object]:
    """Return the form's initial values: the current settings, or defaults that suit the nodes."""
    if service is not None and ingress.is_router(service.spec):
        router = read_router(service.spec)
    else:
        router = routers.choose_default(await cluster.nodes.list())
    server = lookup(router.labels, ingress.ACME_SERVER)
    return {
        "certificates": routers.ACME_NAMES.get(server, _OTHER) if server else _NONE,
        "directory": server,
        "email": lookup(router.labels, ingress.ACME_EMAIL),
        "root": lookup(router.labels, ingress.ACME_ROOT),
        "engine": router.engine,
        "image" if router.engine == DOCKER else "program": router.program,
        "http_port": router.http_port,
        "https_port": router.https_port,
        "trusted_proxies": ", ".join(router.trusted_proxies),
    }


async def enable(cluster: Cluster, params: Params) -> Plan:
    """Plan to create or update the router. It keeps its constraints and Traefik settings."""
    existing = await routers.find_router(cluster)
    router = _parse_router(params, read_router(existing.spec) if existing else Router("", ""))
    await routers.check_ports(cluster, router.http_port, router.https_port)
    nodes = await cluster.nodes.list()
    if not any(has_engine(node, router.engine) for node in nodes):
        raise BadRequest(f"no node has the {router.engine} engine; select the other engine")
    spec = router_spec(router, shares_machine=is_on_one_machine(nodes))
    if existing is None:
        effects = [
            f"the ingress router will listen on ports {router.http_port} and "
            f"{router.https_port} of every node"
        ]
    elif differences := await compute(differ.changes, existing.spec, spec):
        effects = list(differ.lines(differences))
        if existing.spec.task != spec.task:
            effects.append("the router will restart on one node at a time, closing its connections")
    else:
        raise BadRequest("no changes to apply")
    if server := lookup(router.labels, ingress.ACME_SERVER):
        effects += (
            f"certificates will be requested from {server}; you accept its terms of service",
            "the DNS record of each host must point at a node that the CA can reach on port 80",
        )
    else:
        effects.append("no certificates will be requested or renewed")
    return Plan(
        effects=tuple(effects),
        command=_format_command(router),
        apply=lambda: routers.deploy_router(cluster, spec),
    )


def _parse_router(params: Params, current: Router) -> Router:
    engine = require_str(params, "engine")
    if engine not in (DOCKER, PROCESS):
        raise BadRequest(f"invalid engine: must be {DOCKER!r} or {PROCESS!r}")
    http_port, https_port = optional_int(params, "http_port"), optional_int(params, "https_port")
    return current._replace(
        engine=engine,
        program=require_str(params, "image" if engine == DOCKER else "program"),
        http_port=current.http_port if http_port is None else http_port,
        https_port=current.https_port if https_port is None else https_port,
        labels=_parse_authority(params),
        trusted_proxies=routers.parse_trusted_proxies([str(params.get("trusted_proxies") or "")]),
    )


def _parse_authority(params: Params) -> Pairs:
    authority = require_str(params, "certificates")
    if authority == _NONE:
        return ()
    if authority == _OTHER:
        authority = require_str(params, "directory")
    email, root = str(params.get("email") or "").strip(), str(params.get("root") or "")
    if "PRIVATE KEY" in root or (root.strip() and "-----BEGIN CERTIFICATE-----" not in root):
        raise BadRequest("invalid root certificate: must be in PEM format, without a private key")
    return routers.build_acme_labels(authority, email, root if root.strip() else "")


def _format_command(router: Router) -> str:
    program = ("--image" if router.engine == DOCKER else "--program", router.program)
    words = (word for option in (program, *routers.list_options(router)) for word in option)
    return shlex.join(("skep", "ingress", "enable", *words))


async def retry(cluster: Cluster, params: Params) -> Plan:
    """Plan to retry the certificate orders that have failed."""

    async def apply() -> Result:
        hosts = ", ".join(await cluster.secrets.retry_certificates())
        note = f"retrying for {hosts}; the Hosts page will show the result"
        return Result(notes=(note if hosts else "no certificate order has failed",))

    return Plan(
        effects=(
            "failed certificate orders will be retried now; current certificates stay in use",
        ),
        command="skep ingress retry",
        apply=apply,
    )


_FIELDS = (
    Field(
        name="certificates",
        label="Certificate authority",
        kind="select",
        options=(
            (_NONE, "None"),
            (_DEFAULT_CA, "Let's Encrypt"),
            ("letsencrypt-staging", "Let's Encrypt staging, for testing"),
            (_OTHER, "Other ACME server"),
        ),
    ),
    Field(
        name="directory",
        label="ACME directory URL",
        is_required=True,
        shown_if=("certificates", (_OTHER,)),
    ),
    Field(
        name="root",
        label="Root certificate",
        kind="multiline",
        help="Only for a private CA, in PEM format.",
        shown_if=("certificates", (_OTHER,)),
    ),
    Field(
        name="email",
        label="Email",
        help="Optional. The CA sends its notices to this address.",
        shown_if=("certificates", (*routers.ACME_DIRECTORIES, _OTHER)),
    ),
    Field(
        name="engine",
        label="Run Traefik",
        kind="select",
        options=((DOCKER, "In a container"), (PROCESS, "As a process")),
    ),
    Field(name="image", label="Image", value=routers.IMAGE, shown_if=("engine", (DOCKER,))),
    Field(
        name="program",
        label="Traefik binary",
        value="traefik",
        help="Traefik 3.7 must be installed on every node.",
        shown_if=("engine", (PROCESS,)),
    ),
    Field(name="http_port", label="HTTP port", kind="number", is_required=True),
    Field(name="https_port", label="HTTPS port", kind="number", is_required=True),
    Field(
        name="trusted_proxies",
        label="Trusted proxies",
        help="Optional. The networks of a CDN, tunnel or load balancer, such as 10.0.0.0/8.",
    ),
)

CHANGES = (
    # Deployers may create services, but not on the host network.
    Change("enable-ingress", "Control/RetryCertificates", enable, _FIELDS, UserRole.ADMIN),
    Change("retry-certificates", "Control/RetryCertificates", retry, role=UserRole.ADMIN),
)
