"""Resolves conflicts between services that claim the same HTTP requests.

Traefik picks arbitrarily among routers with equal rules, and picks again whenever any route
changes. It is therefore given only the router of the service with the oldest claim. When that
service releases its claim, the next oldest takes over.

Different stack files may also use the same names for Traefik routers, services and middlewares.
Traefik would then drop both routers or mix the tasks of both services, so each name is suffixed
with the ID of the service that defines it. References resolve only within a stack. The exception is
middlewares of standalone services, which only unrestricted users can create and every stack can
use.
"""

from __future__ import annotations

import functools
import hashlib
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping

from skep.domain.base import Pairs, Record, ServiceId, pairs
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import TO_HTTPS, Routing, routing_of
from skep.domain.spec.rules import Claim, Requests, alternatives, key_of, rule_of
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.stacklabel import labeled_stack
from skep.patterns import Pattern

_ROUTERS, _MIDDLEWARES = "traefik.http.routers.", "traefik.http.middlewares."
_SERVICES = "traefik.http.services."
_EARLIER = "-skep-earlier"
_CACHE_SIZE = 4096
# Matches only plain host names. Anything else may contain escapes, which Traefik would resolve.
_HOST = Pattern(r"Host\(`([a-z0-9._-]+)`\)")
ALL_HOSTS = "*"
_HOST_MATCHER = Pattern(r"(Host|HostRegexp)\(`(.*)`\)", re.DOTALL)
# The longest name that DNS allows.
_HOST_LENGTH_LIMIT = 253
# Traefik priorities are 64-bit integers, and `int` raises ValueError for thousands of digits.
_DIGITS_LIMIT = 20
_PRIORITY = Pattern(rf"[+-]?[0-9]{{1,{_DIGITS_LIMIT}}}")
# Traefik repeats a name in about 17 lines of every metric series.
_NAME_LIMIT = 80
_DIGEST_LENGTH = 16
_UNSAFE = Pattern(r"[^A-Za-z0-9_-]")


class Claimant(Record, frozen=True):
    """A service and its Traefik labels.

    `claims` lists only the route claims that were made after the service was created.
    """

    id: ServiceId
    name: str
    stack: str
    labels: Pairs
    created_at_ns: int = 0
    claims: tuple[Claim, ...] = ()


class Router(Record, frozen=True):
    """A Traefik router, as defined by a service's labels."""

    name: str
    entry_points: frozenset[str]
    priority: str
    is_redirect: bool
    has_tls: bool
    requests: tuple[Requests, ...]
    rule: str
    is_old_syntax: bool
    middlewares: tuple[str, ...]
    """The middlewares that it refers to, including those of its load balancer."""

    @property
    def effective_priority(self) -> int:
        """The priority that Traefik uses, which defaults to the length of the rule."""
        return (int(self.priority) if _PRIORITY.fullmatch(self.priority) else 0) or len(self.rule)

    @property
    def is_guarded(self) -> bool:
        """Whether it has middlewares, apart from Skep's redirect, that requests must not bypass."""
        return bool({*self.middlewares} - {TO_HTTPS})


class Conflict(Record, frozen=True):
    """A routing conflict, in which `router` of service `loser` is shadowed by service `winner`."""

    requests: str
    winner: str
    loser: str
    router: Router
    winning_router: Router


def to_claimant(service: Service) -> Claimant:
    """Return the `Claimant` for a service. A service that is being removed claims nothing."""
    labels = () if service.is_removing else routing_of(service.spec).labels
    stack = service.stack_id or labeled_stack(service.spec.labels)
    return Claimant(service.id, service.name, stack, labels, service.created_at_ns, service.claims)


def claims_after(service: Service, spec: ServiceSpec, now_ns: int) -> tuple[Claim, ...]:
    """Return a service's route claims after updating it to `spec` at `now_ns`."""
    before = _keys(routing_of(service.spec).labels)
    existing = {claim.requests: claim for claim in service.claims}
    return tuple(
        existing.get(key) or Claim(requests=key, since_ns=now_ns)
        for key in sorted(_keys(routing_of(spec).labels))
        if key in existing or key not in before
    )


def hosts_of(spec: ServiceSpec) -> frozenset[str]:
    """Return the hosts that a service routes or requests certificates for.

    The result includes `ALL_HOSTS` if a rule is not limited to a host.
    """
    return _hosts_of(routing_of(spec))


def open_routes_of(spec: ServiceSpec) -> frozenset[tuple[object, ...]]:
    """Return a value for each route of a service that is not limited to a named host.

    The value changes whenever the route could win other requests, such as with a new priority.
    """
    return frozenset(
        (
            frozenset(requests.values()),
            router.entry_points,
            router.is_old_syntax,
            router.priority,
            # Traefik's default priority, which also replaces a priority of 0.
            0 if router.priority.startswith(tuple("123456789")) else len(router.rule),
        )
        for router, requests in _list_open_routes(routing_of(spec).labels)
    )


def serves_by_wildcard(spec: ServiceSpec, host: str) -> bool:
    """Return whether a service serves a host through a wildcard or a regular expression.

    Catch-all routes do not count. These are the routes that would also match the host if it were in
    an unrelated domain. An expression that is too complex to evaluate counts.
    """
    routes = _list_open_routes(routing_of(spec).labels)
    if not routes or len(host) > _HOST_LENGTH_LIMIT:
        return False
    labels = host.split(".")
    unrelated = ".".join((*labels[:-2], *("q" * len(label) for label in labels[-2:])))
    return any(
        _match_host(router, requests, host) is not False
        and _match_host(router, requests, unrelated) is not True
        for router, requests in routes
    )


def claimed_at_ns(service: Service, host: str) -> int:
    """Return when a service last claimed requests that may be for a host."""
    claims = (c for c in service.claims if set(_HOST.findall(c.requests)) <= {host})
    return max((claim.since_ns for claim in claims), default=service.created_at_ns)


def list_requests_for(spec: ServiceSpec, host: str) -> list[str]:
    """Return the keys of a service's requests that name a host."""
    return sorted(key for key in _keys(routing_of(spec).labels) if f"Host(`{host}`)" in key)


@functools.lru_cache(_CACHE_SIZE)
def _list_open_routes(labels: Pairs) -> tuple[tuple[Router, Requests], ...]:
    return tuple(
        (router, requests)
        for router in read_routers(labels)
        for requests in router.requests
        if not any(map(_HOST.fullmatch, requests))
    )


def _match_host(router: Router, requests: Requests, host: str) -> bool | None:
    """Return whether a host meets a route's conditions on hosts, or None if that is unknown."""
    from skep.domain.spec import patterns

    results: set[bool | None] = set()
    for key, text in requests.items():
        if (matcher := _HOST_MATCHER.fullmatch(key)) is None:
            continue
        value = matcher[2].replace("\\\\", "\\") if text.endswith('")') else matcher[2]
        if matcher[1] == "Host":
            results.add(value in (ALL_HOSTS, f"*.{host.partition('.')[2]}"))
        else:
            expression = patterns.from_template(value) if router.is_old_syntax else value
            results.add(patterns.search(expression, host))
    return False if False in results else None if None in results else True


def match_host(router: Router, requests: Requests, host: str) -> bool | None:
    """Return whether one of a router's routes is for a host, or None if that is unknown."""
    return f"Host(`{host}`)" in requests or _match_host(router, requests, host)


def drop_hosts(requests: Requests) -> frozenset[str]:
    """Return a route's conditions, except those on the host."""
    return frozenset(key for key in requests if key and not _HOST_MATCHER.fullmatch(key))


def count_routes(spec: ServiceSpec) -> int:
    """Return the number of routes that a service uses.

    This is the number of alternatives in its Traefik rules, or the number of its hosts if that is
    larger. An HTTP route has one alternative, or two with TLS.
    """
    routing = routing_of(spec)
    return max(
        len(routing.hosts), sum(len(router.requests) for router in read_routers(routing.labels))
    )


@functools.lru_cache(_CACHE_SIZE)
def _hosts_of(routing: Routing) -> frozenset[str]:
    return frozenset(routing.hosts) | {
        next((match[1] for key in requests if (match := _HOST.fullmatch(key))), ALL_HOSTS)
        for router in read_routers(routing.labels)
        for requests in router.requests
    }


def find_conflicts(claimants: Iterable[Claimant]) -> list[Conflict]:
    """Return the routing conflicts between services."""
    routers_by_key: defaultdict[str, list[tuple[Claimant, Router]]] = defaultdict(list)
    for candidate in claimants:
        for router in read_routers(candidate.labels):
            for key in dict.fromkeys(map(key_of, router.requests)):
                routers_by_key[key].append((candidate, router))
    results = []
    for key, routers in routers_by_key.items():
        if len({candidate.name for candidate, _ in routers}) == 1:
            continue
        winners: list[tuple[Claimant, Router]] = []
        for entry in _rank_routers(key, routers):
            winner = next((earlier for earlier in winners if _excludes(earlier, entry)), None)
            if winner is None:
                winners.append(entry)
            else:
                results.append(Conflict(key, winner[0].name, entry[0].name, entry[1], winner[1]))
    return results


def _owner(candidate: Claimant) -> str:
    """Return the stack name, or "/NAME" for a standalone service.

    The two forms cannot collide, because stack names never contain "/".
    """
    return candidate.stack or f"/{candidate.name}"


def _rank_routers(
    key: str, routers: Collection[tuple[Claimant, Router]]
) -> list[tuple[Claimant, Router]]:
    """Sort routers by precedence: first by the age of their owner's claim, then by priority.

    The oldest claim and the highest priority come first. Traefik's default priority is the length
    of the rule.
    """
    by_age = sorted(routers, key=lambda entry: (_since_ns(key, entry[0]), entry[0].name))
    owners = dict.fromkeys(_owner(entry) for entry, _ in by_age)
    positions = {owner: position for position, owner in enumerate(owners)}

    def rank(entry: tuple[Claimant, Router]) -> tuple[int, int]:
        priority = entry[1].priority
        number = int(priority) if priority.isdecimal() and len(priority) <= _DIGITS_LIMIT else 0
        return positions[_owner(entry[0])], -(number or len(key))

    return sorted(by_age, key=rank)


def _since_ns(key: str, candidate: Claimant) -> int:
    return next(
        (c.since_ns for c in candidate.claims if c.requests == key), candidate.created_at_ns
    )


def _excludes(left: tuple[Claimant, Router], right: tuple[Claimant, Router]) -> bool:
    """Return whether two routers that match the same requests conflict.

    Routers of different services conflict if they share an entry point. On different entry points,
    they conflict unless both services are in the same stack or one of the routers is a redirect.
    """
    (first, router), (second, later) = left, right
    if first.name == second.name:
        return False
    if router.entry_points & later.entry_points:
        return True
    is_one_stack = first.stack != "" and first.stack == second.stack
    return not (is_one_stack or router.is_redirect or later.is_redirect)


def _keys(labels: Pairs) -> set[str]:
    return {key_of(requests) for router in read_routers(labels) for requests in router.requests}


@functools.lru_cache(_CACHE_SIZE)
def read_routers(labels: Pairs) -> tuple[Router, ...]:
    """Return the routers that the labels of a `Routing` define."""
    balancers: dict[str, str] = {}
    fields: defaultdict[str, dict[str, str]] = defaultdict(dict)
    redirects = {TO_HTTPS}
    for label, value in labels:
        if label.startswith(_ROUTERS):
            name, _, field = label.removeprefix(_ROUTERS).partition(".")
            fields[name][field] = value
        elif label.startswith(_MIDDLEWARES) and ".redirect" in label.lower():
            redirects.add(label.split(".")[3])
        elif label.startswith(_SERVICES) and label.endswith(".middlewares"):
            balancers[label.split(".")[3]] = value

    def list_middlewares(router: Mapping[str, str]) -> tuple[str, ...]:
        # Traefik lets a router omit the name of its only load balancer.
        service = router.get("service", next(iter(balancers), "")).removesuffix("@swarm")
        return split_references(f"{router.get('middlewares', '')},{balancers.get(service, '')}")

    return tuple(
        Router(
            name=name,
            entry_points=frozenset(router.get("entrypoints", "").split(",")),
            priority=router.get("priority", ""),
            is_redirect=any(
                used.partition("@")[0].strip() in redirects or "redirect" in used.lower()
                for used in router.get("middlewares", "").split(",")
            ),
            has_tls="tls" in router,
            requests=alternatives(router["rule"]),
            rule=router["rule"],
            is_old_syntax=router.get("rulesyntax") == "v2",
            middlewares=list_middlewares(router),
        )
        for name, router in fields.items()
        if "rule" in router
    )


def split_references(value: str) -> tuple[str, ...]:
    """Return the names in a label's list of middlewares."""
    return tuple(filter(None, (item.strip().removesuffix("@swarm") for item in value.split(","))))


def drop_lost_requests(labels: Pairs, lost: Collection[tuple[str, str]]) -> Pairs:
    """Return a service's labels with the requests in `lost` removed from its routers' rules.

    `lost` contains (router name, request key) pairs. The routers keep their priorities, so that a
    shorter rule does not lose its remaining requests to a broader one.
    """
    rules, priorities = {}, {}
    for router in read_routers(labels):
        remaining = [r for r in router.requests if (router.name, key_of(r)) not in lost]
        if len(remaining) < len(router.requests):
            rules[router.name] = rule_of(remaining)
            if remaining:
                priorities[f"{_ROUTERS}{router.name}.priority"] = str(router.effective_priority)
    if not rules:
        return labels
    result = {}
    for label, value in labels:
        name, _, field = label.removeprefix(_ROUTERS).partition(".")
        if not label.startswith(_ROUTERS) or name not in rules:
            result[label] = value
        elif rules[name]:
            result[label] = rules[name] if field == "rule" else value
    return pairs(result | priorities)


def list_requests(labels: Pairs) -> tuple[str, ...]:
    """Return the keys of all requests that Traefik labels route."""
    return tuple(sorted(_keys(labels))) if labels else ()


def host_of(key: str) -> str:
    """Return the host of the requests with this key, or `ALL_HOSTS` if it names no single host."""
    matches = (_HOST.fullmatch(matcher) for matcher in key.split(" && "))
    return next((match[1] for match in matches if match), ALL_HOSTS)


def drop_requests(labels: Pairs, keys: Collection[str]) -> Pairs:
    """Return a service's labels without the routes for the requests with these keys."""
    routers = read_routers(labels) if keys else ()
    return drop_lost_requests(labels, {(router.name, key) for router in routers for key in keys})


def add_requests(labels: Pairs, earlier: Pairs, keys: Collection[str]) -> Pairs:
    """Return a service's labels with some of the routes of its `earlier` labels.

    The earlier objects get other names, because the current labels may redefine them.
    """
    earlier = _name_balancer(drop_requests(earlier, _keys(earlier).difference(keys)))
    subjects, result = _label_subjects(earlier), dict(_name_balancer(labels))

    def rename(kind: str, reference: str) -> str:
        name = reference.strip().removesuffix("@swarm")
        return name + _EARLIER if f"traefik.http.{kind}s.{name}" in subjects else reference

    for label, value in earlier:
        *_, kinds, name, field = label.split(".", 4)
        if (last := field.rpartition(".")[2].lower()) in ("middlewares", "service"):
            value = ",".join(rename(last.removesuffix("s"), used) for used in value.split(","))
        result[f"traefik.http.{kinds}.{name}{_EARLIER}.{field}"] = value
    return pairs(result)


def _name_balancer(labels: Pairs) -> Pairs:
    """Make routers name their load balancer, which Traefik infers only if there is just one."""
    names = {label.split(".")[3] for label, _ in labels if label.startswith(_SERVICES)}
    if len(names) != 1:
        return labels
    [name] = names
    defaults = {f"{_ROUTERS}{router.name}.service": name for router in read_routers(labels)}
    return pairs(defaults | dict(labels))


def resolve_claims(claimants: Collection[Claimant]) -> Mapping[str, Pairs]:
    """Return the labels to pass to Traefik, by service name, with all conflicts resolved.

    No two routers match the same requests, and all names are unique across services.
    """
    lost: defaultdict[str, set[tuple[str, str]]] = defaultdict(set)
    for item in find_conflicts(claimants):
        lost[item.loser].add((item.router.name, item.requests))
    rows = sorted(claimants, key=lambda item: (item.created_at_ns, item.name))
    defined: dict[tuple[str, str], ServiceId] = {}
    for row in rows:
        for subject in _label_subjects(row.labels):
            defined.setdefault((row.stack, subject), row.id)
    return {
        row.name: _qualify_names(row, drop_lost_requests(row.labels, lost[row.name]), defined)
        for row in rows
    }


def qualify_name(name: str, service_id: str) -> str:
    """Return the name in Traefik of an object that a service defines.

    A name that is long or has special characters is abbreviated, and keeps its ending.
    """
    if len(name) > _NAME_LIMIT or _UNSAFE.search(name):
        digest = hashlib.sha256(name.encode()).hexdigest()[:_DIGEST_LENGTH]
        name = digest + _UNSAFE.sub("_", name[_DIGEST_LENGTH - _NAME_LIMIT :])
    return f"{name}-{service_id}"


def _qualify_names(
    source: Claimant, labels: Pairs, defined: Mapping[tuple[str, str], ServiceId]
) -> Pairs:
    """Qualify every defined or referenced name in the labels with its owner's ID."""
    subjects = _label_subjects(labels)

    def qualify(kind: str, name: str) -> str:
        thing = f"traefik.http.{kind}s.{name}"
        owner = source.id if thing in subjects else defined.get((source.stack, thing))
        if owner is None and kind == "middleware":
            owner = defined.get(("", thing))
        if owner is None and kind == "service" and "@" not in name:
            owner = source.id  # The name could be the qualified name of another stack's service.
        return qualify_name(name, owner) if owner else name

    result = {}
    for label, value in labels:
        *_, kinds, name, field = label.split(".", 4)
        last = field.rpartition(".")[2].lower()
        if last in ("middlewares", "service"):
            used = (reference.strip().removesuffix("@swarm") for reference in value.split(","))
            value = ",".join(qualify(last.removesuffix("s"), reference) for reference in used)
        result[f"traefik.http.{kinds}.{qualify_name(name, source.id)}.{field}"] = value
    return pairs(result)


def _label_subjects(labels: Pairs) -> set[str]:
    """Return the Traefik objects configured by the labels, such as "traefik.http.routers.web"."""
    return {".".join(label.split(".")[:4]) for label, _ in labels}
