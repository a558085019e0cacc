"""Presents services to the ingress router in the format of the Docker API.

Traefik's Swarm provider reads services and their labels. Each healthy task is listed as a separate
service with the task's address and its service's labels, and Traefik merges identical entries into
one service with several servers. A single response therefore contains the whole configuration.
"""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from skep.domain.base import ServiceId, pairs, replace
from skep.domain.claims import Claimant, read_routers, resolve_claims
from skep.domain.ingress import APPLIED_PATH, PING
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints
from skep.domain.protection import iter_protected_over_https, label_refusal
from skep.domain.spec.canary import BUCKETS
from skep.domain.spec.routing import COMMON_REDIRECT, HTTP, HTTPS, NO_BACKEND, REFUSE, TO_HTTPS
from skep.netproxy.core.addressing import Addressing
from skep.netproxy.core.deltamap import changed
from skep.netproxy.core.holding import HOLDER_HOST, HeldService
from skep.netproxy.core.snapshot import ClusterSnapshot, select_backends, strip_tasks
from skep.netproxy.router.core import headertimeout, progress
from skep.netproxy.router.core.requests import Bucket
from skep.netproxy.router.core.series import Name, SeriesLimiter
from skep.netproxy.router.core.split import Splitter, pin_cookie_names, track_progress

API_VERSION = "1.44"
CHALLENGES = "/.well-known/acme-challenge/"
LOOPBACK = "127.0.0.1"
_NETWORK = "skep"
_MIDDLEWARES = "traefik.http.middlewares."
_ROUTERS = "traefik.http.routers."
_SERVICES = "traefik.http.services."
_PORT = ".loadbalancer.server.port"
_OWN, _APPLIED, _RETRY, _PURGED = "skep", "skep-applied", "skep-retry", "skep-purged"
_METRICS = "observability.metrics"
# Retry limit for a request that has not reached any task yet. Concurrent requests also advance the
# load balancer, so a retry may pick the same task again.
_ATTEMPTS = 10
# Traefik reserves the highest priorities for itself.
_FIRST = 1_000_000_000


class LocalPorts(NamedTuple):
    """Loopback ports that netproxy provides for the router.

    `responder` serves ACME challenges, and `closed` refuses all connections.
    """

    responder: int
    closed: int


class Listing(NamedTuple):
    """A version of the router's configuration."""

    responses: Mapping[str, bytes] = {}
    """Docker API response bodies, by path."""
    ids: frozenset[str] = frozenset()
    """IDs of all listed entries."""
    digest: str = ""
    number: int = 0
    """Sequence number, needed because the same configuration may recur."""
    parents: frozenset[str] = frozenset()
    """The weighted services that the router's file must define first."""
    buckets: Mapping[str, Bucket] = {}
    """The buckets of all split services, by Traefik service name."""

    @property
    def applied_path(self) -> str:
        """A URL path that the router starts serving once it has applied this configuration."""
        return f"{APPLIED_PATH}{self.number}-{self.digest}"


NO_LISTING = Listing()


class _Route(NamedTuple):
    """What a service contributes to a listing, apart from its tasks."""

    service: ServiceEndpoints
    suffix: str
    is_suspended: bool
    is_traced: bool


class _Entries(NamedTuple):
    """The entries of one service: their IDs, and their JSON objects, each followed by a comma."""

    addresses: tuple[str, ...]
    canaries: tuple[str, ...]
    ids: tuple[str, ...]
    encoded: bytes
    digest: bytes


class _Layout:
    """The routes of all services, resolved against each other.

    It never sees a service's endpoints, so it stays valid while only tasks change.
    """

    def __init__(self, routes: Sequence[_Route], closed_port: int, has_progress: bool) -> None:
        self.inputs = (routes, closed_port, has_progress)
        self._closed_port = closed_port
        self._labels = labels_of = _resolve_labels(routes)
        self.guards = _guard_routers(labels_of.values()) | _guard_forwarded(labels_of)
        self._splitters: dict[str, Splitter] = {}
        self.buckets: dict[str, Bucket] = {}
        for row, suffix, *_ in routes:
            has_routers = any(label.startswith(_ROUTERS) for label in labels_of[row.name])
            if row.split is not None and row.routed and has_routers:
                splitter = Splitter(row.service_id, suffix, labels_of[row.name], row.split)
                self._splitters[row.name] = splitter
                self.buckets.update(splitter.list_buckets(row.split))
        self.parents = frozenset(name for item in self._splitters.values() for name in item.parents)
        is_needed = bool(self._splitters) or any(route.is_traced for route in routes)
        self._tracks_progress = has_progress and is_needed
        self._entries: dict[ServiceId, _Entries] = {}

    def list_entries(self, route: _Route, target: Target) -> _Entries:
        """Return a service's entries, which are cached until its addresses change."""
        entries = self._entries.get(route.service.service_id)
        if entries is None or entries[:2] != target[1:]:
            listed = self._build_entries(route, target)
            encoded = b"".join(_encoded(entry) + b"," for entry in listed)
            ids, digest = tuple(entry["ID"] for entry in listed), hashlib.sha256(encoded).digest()
            entries = _Entries(target.addresses, target.canaries, ids, encoded, digest)
            self._entries[route.service.service_id] = entries
        return entries

    def _build_entries(self, route: _Route, target: Target) -> list[dict[str, Any]]:
        own_name = route.service.name
        labels = self._labels[own_name]
        for name, splitter in self._splitters.items():
            labels = splitter.route(labels, is_own=name == own_name)
        if (own := self._splitters.get(own_name)) is not None:
            listed = list(_split_service(target, labels, own, self._closed_port))
        else:
            listed = list(_plain_service(target, labels, self._closed_port))
        for entry in listed if self._tracks_progress else ():
            labels = entry["Spec"]["Labels"]
            labels |= track_progress(labels, _list_routers(labels) if route.is_traced else ())
        return listed


class ListingCache:
    """Retains the parts of a listing, so that a change of tasks rebuilds only their service."""

    def __init__(self) -> None:
        self._layout: _Layout | None = None

    def resolve(self, routes: Sequence[_Route], closed_port: int, has_progress: bool) -> _Layout:
        """Return the layout for these inputs."""
        if self._layout is None or self._layout.inputs != (routes, closed_port, has_progress):
            self._layout = _Layout(routes, closed_port, has_progress)
        return self._layout


def build_listing(  # noqa: PLR0913 - independent inputs
    targets: Iterable[Target],
    own_ports: LocalPorts,
    challenges: Iterable[str] = (),
    before: Listing = NO_LISTING,
    limiter: SeriesLimiter | None = None,
    *,
    has_progress: bool = False,
    traced: Collection[ServiceId] = (),
    cache: ListingCache | None = None,
) -> Listing:
    """Build the Docker API responses for the targets and ACME challenge tokens.

    Returns `before` if nothing has changed. `has_progress` means that the router has that plugin.
    It is added to split traffic, and to all routes of the `traced` services. `cache` does not
    affect the result.
    """
    targets, limiter = tuple(targets), limiter or SeriesLimiter()
    services = [target.service for target in targets]
    routes = [
        _Route(
            row,
            limiter.suffix_of(row.service_id),
            limiter.is_suspended(row),
            row.service_id in traced,
        )
        for row in services
    ]
    layout = (cache or ListingCache()).resolve(routes, own_ports.closed, has_progress)
    parts = list(map(layout.list_entries, routes, targets))
    own: list[dict[str, Any]] = []
    if purged := limiter.list_purged(services):
        own.append(_service(_PURGED, _PURGED, _define(purged, own_ports.closed), LOOPBACK))
    builtin = _builtin_labels(own_ports.responder, sorted(challenges)) | layout.guards
    content = (
        *(part.digest for part in parts if part.ids),
        _encoded([own, builtin, layout.buckets]),
    )
    digest = hashlib.sha256(b"".join(content)).hexdigest()[:16]
    if digest == before.digest:
        return before
    ids = frozenset(itertools.chain.from_iterable(part.ids for part in parts))
    result = Listing({}, ids, digest, before.number + 1, layout.parents, layout.buckets)
    builtin |= _router(_APPLIED, f"Path(`{result.applied_path}`)")
    own.append(_service(_OWN, _OWN, builtin, LOOPBACK))
    listed = (b"[", *(part.encoded for part in parts), b",".join(map(_encoded, own)), b"]")
    responses = {
        "/version": _encoded({"ApiVersion": API_VERSION, "MinAPIVersion": API_VERSION}),
        "/services": b"".join(listed),
        "/networks": _encoded([{"Id": _NETWORK, "Name": _NETWORK, "Scope": "swarm"}]),
    }
    return result._replace(responses=responses)


def _resolve_labels(routes: Sequence[_Route]) -> dict[str, dict[str, str]]:
    """Return each service's labels by its name, without conflicts and within the series limits."""
    resolved = resolve_claims([_claimant(route.service, route.suffix) for route in routes])
    labels_of = {}
    for service, suffix, is_suspended, _ in routes:
        labels = dict(resolved[service.name])
        if suffix != service.service_id:
            labels = pin_cookie_names(labels)
        if is_suspended:
            labels |= {f"{router}.{_METRICS}": "false" for router in _list_routers(labels)}
        labels_of[service.name] = labels
    return labels_of


def _guard_routers(services: Collection[dict[str, str]]) -> dict[str, str]:
    """Return the labels of routers that refuse the requests of any router that Traefik drops.

    Traefik drops a router if one of its middlewares is missing or invalid, and then passes its
    requests to the next matching router. A guard has the same rule, and the next lower priority.
    To leave a gap for it, the priorities in `services` are replaced by even numbers in their order.
    Traefik breaks ties at random, so here they go to guarded routers, and then to those with TLS.
    """
    routers = [(labels, router) for labels in services for router in read_routers(pairs(labels))]
    guarded = {router.name for _, router in routers if router.is_guarded}
    keys = {r.name: (r.effective_priority, r.name in guarded, r.has_tls) for _, r in routers}
    ranks = {key: 2 * rank for rank, key in enumerate(sorted(set(keys.values())), 1)}
    guards: dict[str, str] = {}
    for labels, router in routers if guarded else ():
        prefix, rank = f"{_ROUTERS}{router.name}", ranks[keys[router.name]]
        labels[f"{prefix}.priority"] = str(rank)
        if router.name in guarded:
            guards |= label_refusal(f"{router.name}-guard", router, labels, rank - 1)
    return guards


def _guard_forwarded(labels_of: Mapping[str, dict[str, str]]) -> dict[str, str]:
    """Return the labels of routers that keep forwarded HTTPS requests from bypassing middlewares.

    A trusted proxy may send such a request to the HTTP port. A redirect to HTTPS then passes it to
    the service, without the authentication that only the HTTPS router has. Traefik overwrites the
    header for all other clients, so these routers never match their requests.
    """
    # The names in the labels are already unique across services.
    claimants = [Claimant(ServiceId(name), name, "", pairs(labels_of[name])) for name in labels_of]
    guards: dict[str, str] = {}
    for router in iter_protected_over_https(claimants):
        matcher = "HeadersRegexp" if router.is_old_syntax else "HeaderRegexp"
        fields = {
            "rule": f"({router.rule}) && {matcher}(`X-Forwarded-Proto`, `(?i)https|wss`)",
            "rulesyntax": "v2" if router.is_old_syntax else "",
            "entrypoints": HTTP,
            "priority": str(_FIRST - 1),
            "middlewares": REFUSE,
            "service": NO_BACKEND,
            _METRICS: "false",
        }
        prefix = f"{_ROUTERS}{router.name}-forwarded"
        guards |= {f"{prefix}.{field}": text for field, text in fields.items() if text}
    return guards


def _plain_service(
    target: Target, labels: dict[str, str], closed_port: int
) -> Iterator[dict[str, Any]]:
    """Yield the entries of a service that has one revision."""
    service, addresses, _ = target
    if service.routed and any(label.startswith(_ROUTERS) for label in labels):
        if len(addresses) > 1:
            labels = labels | _retries(labels)
        elif not addresses:
            # Make Traefik respond with 502. It would respond with 404 for an unknown service.
            addresses, labels = (LOOPBACK,), labels | _ports(labels, closed_port)
        yield from (_service(service.service_id, service.name, labels, at) for at in addresses)
    elif rest := {key: text for key, text in labels.items() if not key.startswith(_SERVICES)}:
        # These are middlewares for other services, and routers without a backend. Traefik reads
        # them only if the service also has a router and a port.
        rest |= _router(service.service_id, f"Path(`/{service.service_id}`)")
        rest[f"{_SERVICES}{service.service_id}{_PORT}"] = str(closed_port)
        yield _service(service.service_id, service.name, rest, LOOPBACK)


def _define(names: Iterable[Name], closed_port: int) -> dict[str, str]:
    """Return labels that define routers and load balancers that serve no clients."""
    labels: dict[str, str] = {}
    # Without a router and a load balancer, Traefik would add its defaults.
    for kind, name in (("router", _PURGED), ("service", _PURGED), *names):
        if kind == "router":
            labels |= _router(name, f"Path(`/{name}`)")
        else:
            labels[f"{_SERVICES}{name}{_PORT}"] = str(closed_port)
    return labels


def _split_service(
    target: Target, labels: dict[str, str], splitter: Splitter, closed_port: int
) -> Iterator[dict[str, Any]]:
    """Yield the entries of a service that has two revisions."""
    service, stable, canaries = target
    buckets = () if service.split is None else service.split.buckets
    if len(stable) + len(canaries) > 1:
        labels = labels | _retries(labels)
    tracks = [(True, canaries), (False, stable)] if len(buckets) < BUCKETS else [(True, canaries)]
    for is_canary, addresses in tracks:
        own = splitter.label_task(labels, buckets, is_canary=is_canary)
        if not addresses:
            addresses, own = (LOOPBACK,), own | _ports(own, closed_port)
        # A change of IDs makes netproxy wait for the router before it acknowledges a new share.
        prefix = f"{service.service_id}-{'canary' if is_canary else 'stable'}-{len(buckets)}"
        yield from (_service(prefix, service.name, own, address) for address in addresses)


def _claimant(service: ServiceEndpoints, suffix: str) -> Claimant:
    return Claimant(
        id=ServiceId(suffix),
        name=service.name,
        stack=service.stack,
        labels=service.router_labels,
        created_at_ns=service.created_at_ns,
        claims=service.claims,
    )


def certificates_file(
    certificates: Iterable[tuple[str, str]],
    default: tuple[str, str] | None = None,
    *,
    has_plugin: bool = False,
) -> bytes:
    """Return the contents of Traefik's certificates file.

    Args:
        certificates: Pairs of certificate chain and private key, in PEM format.
        default: The certificate for hostnames that have none.
        has_plugin: Whether Traefik was started with Skep's plugins.
    """
    tls: dict[str, Any] = {"options": {"default": {"minVersion": "VersionTLS12"}}}
    if entries := [{"certFile": chain, "keyFile": key} for chain, key in certificates]:
        tls["certificates"] = entries
    if default is not None:
        default_entry = {"certFile": default[0], "keyFile": default[1]}
        tls["stores"] = {"default": {"defaultCertificate": default_entry}}
    file = {"tls": tls}
    if has_plugin:
        first, second = headertimeout.configuration(), progress.configuration()
        file["http"] = {section: first[section] | second[section] for section in first}
    return _encoded(file)


def _encoded(data: object) -> bytes:
    return json.dumps(data).encode()


def _service(service_id: str, name: str, labels: Mapping[str, str], address: str) -> dict[str, Any]:
    return {
        "ID": f"{service_id}-{address}",
        "Spec": {
            "Name": name,
            "Labels": {**labels, "traefik.swarm.lbswarm": "true"},
            "EndpointSpec": {"Mode": "vip"},
        },
        "Endpoint": {"VirtualIPs": [{"NetworkID": _NETWORK, "Addr": f"{address}/32"}]},
    }


def _ports(labels: Mapping[str, str], port: int) -> dict[str, str]:
    """Return labels that redirect all of a service's requests to `port`."""
    return {label: str(port) for label in labels if label.endswith(_PORT)}


def _retries(labels: Mapping[str, str]) -> dict[str, str]:
    """Return labels that make Traefik retry a service's refused connections on another task."""
    names = (f"{router}.middlewares" for router in _list_routers(labels))
    return {name: ",".join(filter(None, (labels.get(name), _RETRY))) for name in names}


def _list_routers(labels: Iterable[str]) -> list[str]:
    """Return the common prefix of each router's labels."""
    parts = (label.rpartition(".") for label in labels if label.startswith(_ROUTERS))
    return [router for router, _, field in parts if field == "entrypoints"]


def _router(name: str, rule: str) -> dict[str, str]:
    """Return the labels for an internal Traefik router on the ping entry point."""
    router = f"{_ROUTERS}{name}"
    return {
        f"{router}.rule": rule,
        f"{router}.entrypoints": PING,
        f"{router}.service": "ping@internal",
    }


def _builtin_labels(port: int, tokens: list[str]) -> dict[str, str]:
    """Return the labels for the built-in middlewares and the ACME challenge route."""
    labels: dict[str, str] = {}
    for name in (TO_HTTPS, COMMON_REDIRECT):
        redirect = f"{_MIDDLEWARES}{name}.redirectscheme"
        labels |= {f"{redirect}.scheme": "https", f"{redirect}.permanent": "true"}
    labels[f"{_MIDDLEWARES}{_RETRY}.retry.attempts"] = str(_ATTEMPTS)
    # No client has the broadcast address.
    labels[f"{_MIDDLEWARES}{REFUSE}.ipallowlist.sourcerange"] = "255.255.255.255/32"
    router = f"{_ROUTERS}{_OWN}"
    rule = " || ".join(f"Path(`{CHALLENGES}{token}`)" for token in tokens)
    return labels | {
        f"{router}.rule": rule or f"Path(`{CHALLENGES}`)",
        # Certificate authorities follow an application's redirect to HTTPS.
        f"{router}.entrypoints": f"{HTTP},{HTTPS}",
        f"{router}.priority": str(_FIRST),
        f"{router}.{_METRICS}": "false",
        f"{_SERVICES}{_OWN}{_PORT}": str(port),
    }


# The ingress router connects directly to a service's healthy tasks over the ingress network, and
# reuses its connections.
class Target(NamedTuple):
    """A service and the addresses of its healthy tasks."""

    service: ServiceEndpoints
    """Without its tasks (`strip_tasks`), so that it stays equal when they change."""
    addresses: tuple[str, ...] = ()
    canaries: tuple[str, ...] = ()
    """During a release, the tasks of the new revision. They are not included in `addresses`."""


def has_routes(snapshot: ClusterSnapshot, *, is_router_node: bool) -> bool:
    """Return whether a snapshot includes the cluster's routes, of which there may be none.

    Managers send routes only to nodes with a router, before they report `is_router_node`. A saved
    snapshot may have routes without that report.
    """
    if is_router_node and snapshot.version:
        return True
    return any(service.router_labels for service in snapshot.services.values())


def has_lost_tasks(before: ServiceEndpoints | None, after: ServiceEndpoints | None) -> bool:
    """Return whether a change to a service removes a task from its routes."""
    old, new = (
        {task.task_id for task in (*service.endpoints, *service.canaries)} if service else set()
        for service in (before, after)
    )
    return not old <= new


def affects_router(before: ServiceEndpoints | None, after: ServiceEndpoints | None) -> bool:
    """Return whether a change to a service may change the listing."""
    old, new = (
        (strip_tasks(row), row.endpoints, row.canaries) if row and row.router_labels else None
        for row in (before, after)
    )
    return old != new


def can_defer(before: ServiceEndpoints | None, after: ServiceEndpoints | None) -> bool:
    """Return whether a router that has `before` may receive `after` a little later.

    That is the case if only tasks have changed, unless the router has none of the serving tasks.
    """
    if before is None or after is None or strip_tasks(before) != strip_tasks(after):
        return False
    serving = {task.task_id for task in after.endpoints}
    return not serving or any(task.task_id in serving for task in before.endpoints)


class TargetCache:
    """Returns the result of `targets`, but locates only the tasks of changed services."""

    def __init__(self, addressing: Addressing) -> None:
        self._addressing = addressing
        self._snapshot = ClusterSnapshot()
        self._targets: dict[ServiceId, Target] = {}

    def list_targets(self, snapshot: ClusterSnapshot) -> list[Target]:
        """Return the targets of a snapshot."""
        before, self._snapshot = self._snapshot, snapshot
        if (before.networks, before.avoided) != (snapshot.networks, snapshot.avoided):
            before, self._targets = ClusterSnapshot(), {}
        stale = {}
        for key in changed(before.services, snapshot.services):
            self._targets.pop(key, None)
            if key in snapshot.services:
                stale[key] = snapshot.services[key]
        for target in targets(dataclasses.replace(snapshot, services=stale), self._addressing):
            self._targets[target.service.service_id] = target
        return [self._targets[key] for key in snapshot.services if key in self._targets]


def targets(snapshot: ClusterSnapshot, addressing: Addressing) -> Iterator[Target]:
    """Yield the services that have router labels.

    Task addresses are given as seen from this node.
    """
    ingress = [network for network in snapshot.networks.values() if network.is_ingress]

    def locate(endpoints: Sequence[Endpoint]) -> tuple[str, ...]:
        addresses = (
            addressing.task(endpoint, network.network_id)
            for network in ingress
            for endpoint in select_backends(endpoints, network, snapshot.avoided)
        )
        return tuple(filter(None, addresses))

    for service in snapshot.services.values():
        if not service.router_labels:
            continue
        if isinstance(service, HeldService):
            yield Target(strip_tasks(service), (HOLDER_HOST,))
            continue
        addresses = locate(service.endpoints)
        if service.split is None:
            yield Target(strip_tasks(service), addresses)
            continue
        new = frozenset(service.split.task_ids)
        stable = locate([task for task in service.endpoints if task.task_id not in new])
        canaries = locate(service.canaries)
        if set(canaries).isdisjoint(addresses):
            # This node cannot reach the canary, or the canary has no share.
            service = replace(service, split=replace(service.split, buckets=()))
        yield Target(strip_tasks(service), stable, canaries)
