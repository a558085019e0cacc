"""The Hosts page: hostnames with their services and certificates, and changes to routes."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence

from skep.client import Cluster
from skep.client.hosts import HostRow, describe_certificate, list_hosts
from skep.client.releases import choose_stack_release
from skep.client.routers import find_namesake
from skep.domain import ingress
from skep.domain.base import SECOND_NS, lookup, replace
from skep.domain.messages.control import ResolveImage, ServiceView
from skep.domain.options import values
from skep.domain.options.routes import HOST, ROUTES, format_route
from skep.domain.releases import release_identity
from skep.domain.rows.objects import Service
from skep.domain.rows.users import UserRole
from skep.domain.spec.routing import default_port, routing_of
from skep.domain.spec.service import HttpRoute, RouteTls, ServiceSpec
from skep.domain.spec.stacklabel import labeled_stack
from skep.explain import interruptions
from skep.ui import routers
from skep.ui.accounts import compute
from skep.ui.calls import BadRequest, Change, Override, Params, Plan, Read, require_str
from skep.ui.forms import Field
from skep.ui.offers import Offer

_DISABLED = "hostnames are not served until an admin enables the ingress router"
_NO_AUTHORITY = "no certificates are requested until an admin enables HTTPS"
_EXPIRES_SOON_S = 7 * 86400


async def read_hosts(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the hosts, and the state of the router."""
    views, secrets = await cluster.services.list(), await cluster.secrets.list()
    services = [view.service for view in views if not view.service.is_removing]
    router = next((view for view in views if ingress.is_router(view.service.spec)), None)
    now_s = cluster.clock.wall() / SECOND_NS
    listing = await compute(list_hosts, services, secrets, now_s)
    authority = router and lookup(router.service.spec.labels, ingress.ACME_SERVER)
    labels = [dict(secret.labels) for secret in secrets]
    orders = {row.get(ingress.HOST): row for row in labels if ingress.FAILURES in row}
    is_viewer = params.get("role") is UserRole.VIEWER
    editable = [] if is_viewer else await _list_editable(cluster, services)
    by_name = {service.name: service for service in editable}
    offers = [_offer_add(editable, bool(authority))] if editable else []
    if authority and any(row.subject in orders for row in listing.rows):
        offers.append(Offer("Retry certificates", "retry-certificates"))
    if router is not None:
        offers.append(await routers.offer_settings(cluster, router.service))
    rows = [
        {
            "host": row.host,
            "url": _format_url(row, router.service.spec) if router else "",
            "services": row.services,
            "is_https": row.is_https,
            "certificate": describe_certificate(row) if row.is_https else "",
            "status": _describe_status(row, router, orders.get(row.subject, {}), now_s),
            "offers": _offer_removals(row, [by_name[n] for n in row.services if n in by_name]),
        }
        for row in listing.rows
    ]
    warnings = [*await _list_warnings(cluster, router, listing.rows), *listing.notes]
    return {"offers": offers, "warnings": warnings, "hosts": rows}


async def _list_warnings(
    cluster: Cluster, router: ServiceView | None, rows: Sequence[HostRow]
) -> list[object]:
    if router is None:
        return [{"text": _DISABLED, "offers": [await routers.offer_settings(cluster, None)]}]
    warnings: list[object] = []
    if router.running < router.desired or not router.running:
        text = f"the router is running on {router.running} of {router.desired} nodes"
        warnings.append({"text": text, "service": router.service.name})
    if not lookup(router.service.spec.labels, ingress.ACME_SERVER) and (
        any(row.needs_certificate for row in rows) or not any(row.is_own for row in rows)
    ):
        warnings.append({"text": _NO_AUTHORITY, "offers": [await routers.offer_https(cluster)]})
    return warnings


def _describe_status(
    row: HostRow, router: ServiceView | None, order: dict[str, str], now_s: float
) -> tuple[str, str]:
    """Return a host's severity class and status. `order` has the labels of a failed order."""
    if router is None or not router.running:
        return "bad", "Not served: the router is not running"
    if row.problem and order.get(ingress.NEXT_NS) == ingress.RETRY_NOW:
        return "busy", f"Retrying after: {row.problem}"
    if row.problem:
        return "bad", row.problem
    if row.needs_certificate:
        is_requested = lookup(router.service.spec.labels, ingress.ACME_SERVER)
        return ("busy", "Waiting for a certificate") if is_requested else ("bad", "No certificate")
    if row.expires_s is not None and row.expires_s - now_s < _EXPIRES_SOON_S:
        return "busy", "Certificate expires soon"
    return "good", "Routed"


def _format_url(row: HostRow, router: ServiceSpec) -> str:
    """Return the URL of a host, or "" if it is a pattern."""
    if HOST.problem(row.host):
        return ""
    http_port, https_port = ingress.ports_of(router) or (80, 443)
    scheme, port, default = ("https", https_port, 443) if row.is_https else ("http", http_port, 80)
    return f"{scheme}://{row.host}{'' if port == default else f':{port}'}/"


async def _list_editable(cluster: Cluster, services: Sequence[Service]) -> list[Service]:
    """Return the services that can have routes, in the stacks that the user may change."""
    routable = [
        service
        for service in services
        if not (service.spec.mode.is_job or service.spec.task.run.container.network_mode)
    ]
    if not (await cluster.users.permissions(stack="")).denial_reason:
        return routable
    names = {stack.id: stack.name for stack in await cluster.stacks.list()}
    stacks = {
        row.id: names.get(row.stack_id, "") if row.stack_id else labeled_stack(row.spec.labels)
        for row in routable
    }
    allowed = {
        stack
        for stack in sorted(set(stacks.values()))
        if not (await cluster.users.permissions(stack=stack)).denial_reason
    }
    return [service for service in routable if stacks[service.id] in allowed]


def _offer_add(services: Sequence[Service], has_authority: bool) -> Offer:
    options = {"ref": sorted(service.name for service in services)}
    return Offer("Add hostname", "add-host", values={"https": has_authority}, options=options)


def _offer_removals(row: HostRow, services: Sequence[Service]) -> list[Offer]:
    """Return an offer for each route of a host. Traefik labels are edited in the stack file."""
    routes = [(s, route) for s in services for route in s.spec.routes if route.host == row.host]
    return [
        Offer(
            "Remove" if len(routes) == 1 else f"Remove {route.path or '/'} from {service.name}",
            "remove-host",
            {"ref": service.name, "route": route.host + route.path},
            title=f"Remove {route.host}{route.path} from {service.name}",
            service=service.id,
            revision=service.revision,
        )
        for service, route in routes
    ]


async def add(cluster: Cluster, params: Params) -> Plan:
    """Plan to route a hostname to a service, replacing its route for the same host and path."""
    service = (await cluster.services.get(require_str(params, "ref"))).service
    route = _parse_route(params)
    if route in service.spec.routes:
        raise BadRequest(f"{service.name} already has this route")

    def edit(spec: ServiceSpec) -> ServiceSpec:
        return replace(spec, routes=(*_without(spec, route.host + route.path), route))

    is_https = route.tls is RouteTls.AUTO
    effects = [
        f"{'https' if is_https else 'http'}://{route.host}{route.path} will be routed to port "
        f"{route.port or default_port(service.spec)} of {service.name}",
        f"point the DNS record of {route.host} at one or more nodes",
    ]
    router = await find_namesake(cluster)
    if router is None or not ingress.is_router(router.spec):
        effects.append(f"warning: {_DISABLED}")
    elif is_https and not lookup(router.spec.labels, ingress.ACME_SERVER):
        effects.append(f"warning: {_NO_AUTHORITY}")
    effects += await _warn_of_rivals(cluster, service, route)
    return await _plan_update(cluster, service, edit, effects, ("--http-add", format_route(route)))


async def _warn_of_rivals(cluster: Cluster, service: Service, route: HttpRoute) -> list[str]:
    """Return a warning for each other service that serves the route's host."""
    warnings = []
    for other in (view.service for view in await cluster.services.list()):
        routing = routing_of(other.spec)
        if other.id == service.id or other.is_removing or route.host not in routing.hosts:
            continue
        if any(entry[:2] == (route.host, route.path or "/") for entry in routing.entries):
            warnings.append(
                f"warning: {other.name} already serves {route.host}{route.path}, and only one "
                "service gets its requests"
            )
        else:
            warnings.append(f"{other.name} also serves requests for {route.host}")
    return warnings


async def remove(cluster: Cluster, params: Params) -> Plan:
    """Plan to remove one route from a service."""
    service = (await cluster.services.get(require_str(params, "ref"))).service
    key = require_str(params, "route")
    if _without(service.spec, key) == service.spec.routes:
        raise BadRequest(f"{service.name} has no route for {key[:80]!r}")
    return await _plan_update(
        cluster,
        service,
        lambda spec: replace(spec, routes=_without(spec, key)),
        [f"requests for {key} will no longer reach {service.name}"],
        ("--http-rm", key),
    )


def _without(spec: ServiceSpec, key: str) -> tuple[HttpRoute, ...]:
    return tuple(route for route in spec.routes if route.host + route.path != key)


def _parse_route(params: Params) -> HttpRoute:
    text = require_str(params, "host").strip().removeprefix("https://").removeprefix("http://")
    try:
        route: HttpRoute = ROUTES.parse(text)[0]
        port = values.port(str(params["port"])) if params.get("port") else None
    except values.BadValue as error:
        raise BadRequest(str(error)) from None
    return replace(route, port=port, tls=RouteTls.AUTO if params.get("https") else RouteTls.NONE)


async def _plan_update(
    cluster: Cluster,
    service: Service,
    edit: Callable[[ServiceSpec], ServiceSpec],
    effects: list[str],
    flags: tuple[str, ...],
) -> Plan:
    new, stack_id = edit(service.spec), service.stack_id
    policy = await choose_stack_release(cluster, service, new, ResolveImage.CHANGED)
    if policy is not None:
        effects.append("its pre_start steps will run first")
    if release_identity(service.spec) != release_identity(new):
        effects.append("its tasks will be replaced according to its update policy")
        view, nodes = await cluster.services.get(service.id), await cluster.nodes.list()
        tasks = await cluster.tasks.list(service=service.id)
        if downtime := interruptions.warning([view], tasks, nodes):
            effects.append(f"warning: {downtime}")
    if service.canary is not None:
        effects.append("warning: a release is in progress, and this update may replace its canary")

    async def apply() -> object:
        if stack_id is not None and policy is not None:
            return await cluster.stacks.release(stack_id, new, policy)
        return await cluster.services.change(service.id, edit)

    return Plan(
        effects=tuple(effects),
        command=shlex.join(("skep", "service", "update", service.name, *flags)),
        redefines=stack_id,
        overrides=Override(stack_id, service.name, edit),
        starts=[service],
        apply=apply,
    )


_FIELDS = (
    Field(name="ref", label="Service", kind="select", is_required=True),
    Field(
        name="host",
        label="Hostname",
        placeholder="shop.example.org",
        help="To route only some requests, add a path, such as /api.",
        is_required=True,
    ),
    Field(
        name="port",
        label="Port",
        kind="number",
        help="The port that the tasks listen on. Defaults to the service's only port, or 80.",
    ),
    Field(name="https", label="Serve HTTPS, and redirect HTTP to it", kind="checkbox"),
)

READS = (Read("hosts", "Control/ListServices", read_hosts),)
CHANGES = (
    Change("add-host", "Control/UpdateService", add, _FIELDS),
    Change("remove-host", "Control/UpdateService", remove),
)
