"""Decides which service gets requests that several services want.

Traefik chooses by chance among routers with equal rules, anew whenever any route changes. So it
only gets the router of the service that has wanted these requests for the longest time. When that
service gives them up, the next one gets them.

Names of Traefik's routers, services and middlewares may be the same in several stack files, too.
Traefik would drop both routers, or mix the tasks of both services. So names carry the id of the
service that defines them. Others refer to them only from the same stack; but middlewares of
services that are in no stack, which only people without limits create, are for all.
"""

from __future__ import annotations

import functools
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from skep.domain.base import Pairs, ServiceId, pairs
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import TO_HTTPS, Routing, routing_of
from skep.domain.spec.rules import Claim, Requests, alternatives, key_of, rule_of
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.stacklabel import labelled_stack

_ROUTERS, _MIDDLEWARES = "traefik.http.routers.", "traefik.http.middlewares."
_REMEMBERED = 4096
# Traefik resolves escapes, of which anything else may have some.
_HOST = re.compile(r"Host\(`([a-z0-9._-]+)`\)")
ALL_HOSTS = "*"
# Traefik's priorities have 64 bits, and `int` raises ValueError for thousands of digits.
_DIGITS_LIMIT = 20


class Claimant(NamedTuple):
    """A service with its labels for Traefik. `claims` are requests that it has wanted only since
    later than its creation."""

    id: ServiceId
    name: str
    stack: str
    labels: Pairs
    created_ns: int = 0
    claims: tuple[Claim, ...] = ()


class Conflict(NamedTuple):
    """Requests that `loser` doesn't get at its router of that name, since `winner` has them."""

    requests: str
    winner: str
    loser: str
    router: str


class _Router(NamedTuple):
    name: str
    entry_points: frozenset[str]
    priority: str
    is_redirect: bool
    requests: tuple[Requests, ...]


def claimant(service: Service) -> Claimant:
    """A service as it wants requests. One that is being removed wants none."""
    labels = () if service.is_removing else routing_of(service.spec).labels
    stack = service.stack_id or labelled_stack(service.spec.labels)
    return Claimant(service.id, service.name, stack, labels, service.created_ns, service.claims)


def claims_after(service: Service, spec: ServiceSpec, now_ns: int) -> tuple[Claim, ...]:
    """The claims of a service that gets a new spec now."""
    before = _keys(routing_of(service.spec).labels)
    known = {claim.requests: claim for claim in service.claims}
    return tuple(
        known.get(key) or Claim(requests=key, since_ns=now_ns)
        for key in sorted(_keys(routing_of(spec).labels))
        if key in known or key not in before
    )


def hosts_of(spec: ServiceSpec) -> frozenset[str]:
    """The hosts whose requests or certificates a service wants; `ALL_HOSTS` if a rule doesn't name
    them."""
    return _hosts_of(routing_of(spec))


def count_routes(spec: ServiceSpec) -> int:
    """Count the alternatives of a service's rules, or its host names if those are more. A route
    has one alternative, and another with TLS."""
    routing = routing_of(spec)
    return max(len(routing.hosts), sum(len(router.requests) for router in _routers(routing.labels)))


@functools.lru_cache(_REMEMBERED)
def _hosts_of(routing: Routing) -> frozenset[str]:
    return frozenset(routing.hosts) | {
        next((found[1] for key in requests if (found := _HOST.fullmatch(key))), ALL_HOSTS)
        for router in _routers(routing.labels)
        for requests in router.requests
    }


def conflicts(claimants: Iterable[Claimant]) -> list[Conflict]:
    """The requests that several services want."""
    wanted: defaultdict[str, list[tuple[Claimant, _Router]]] = defaultdict(list)
    for each in claimants:
        for router in _routers(each.labels):
            for key in dict.fromkeys(map(key_of, router.requests)):
                wanted[key].append((each, router))
    found = []
    for key, routers in wanted.items():
        if len({each.name for each, _ in routers}) == 1:
            continue
        kept: list[tuple[Claimant, _Router]] = []
        for one in _ranked(key, routers):
            before = next((other for other in kept if _excludes(other, one)), None)
            if before is None:
                kept.append(one)
            else:
                found.append(Conflict(key, before[0].name, one[0].name, one[1].name))
    return found


def _owner(each: Claimant) -> str:
    """The stack, or the service that is in none: "/" is in no stack's name."""
    return each.stack or f"/{each.name}"


def _ranked(
    key: str, routers: Collection[tuple[Claimant, _Router]]
) -> list[tuple[Claimant, _Router]]:
    """Who comes first has these requests: the owner who has wanted them for the longest time, and
    of one owner's routers that with the highest priority. By default, Traefik's is the length of
    the rule."""
    by_age = sorted(routers, key=lambda each: (_since_ns(key, each[0]), each[0].name))
    owners = dict.fromkeys(_owner(each) for each, _ in by_age)
    places = {owner: place for place, owner in enumerate(owners)}

    def rank(of: tuple[Claimant, _Router]) -> tuple[int, int]:
        priority = of[1].priority
        number = int(priority) if priority.isdecimal() and len(priority) <= _DIGITS_LIMIT else 0
        return places[_owner(of[0])], -(number or len(key))

    return sorted(by_age, key=rank)


def _since_ns(key: str, each: Claimant) -> int:
    return next((c.since_ns for c in each.claims if c.requests == key), each.created_ns)


def _excludes(one: tuple[Claimant, _Router], other: tuple[Claimant, _Router]) -> bool:
    """Whether two routers for the same requests are in each other's way. A host name belongs to one
    stack, for HTTP and HTTPS; but one service may redirect to another."""
    (first, router), (second, later) = one, other
    if first.name == second.name:
        return False
    if router.entry_points & later.entry_points:
        return True
    is_one_stack = first.stack != "" and first.stack == second.stack
    return not (is_one_stack or router.is_redirect or later.is_redirect)


def _keys(labels: Pairs) -> set[str]:
    return {key_of(requests) for router in _routers(labels) for requests in router.requests}


@functools.lru_cache(_REMEMBERED)
def _routers(labels: Pairs) -> tuple[_Router, ...]:
    fields: defaultdict[str, dict[str, str]] = defaultdict(dict)
    redirects = {TO_HTTPS}
    for label, value in labels:
        if label.startswith(_ROUTERS):
            name, _, field = label.removeprefix(_ROUTERS).partition(".")
            fields[name][field] = value
        elif label.startswith(_MIDDLEWARES) and ".redirect" in label.lower():
            redirects.add(label.split(".")[3])
    return tuple(
        _Router(
            name=name,
            entry_points=frozenset(router.get("entrypoints", "").split(",")),
            priority=router.get("priority", ""),
            is_redirect=any(
                used.partition("@")[0].strip() in redirects or "redirect" in used.lower()
                for used in router.get("middlewares", "").split(",")
            ),
            requests=alternatives(router["rule"]),
        )
        for name, router in fields.items()
        if "rule" in router
    )


def without(labels: Pairs, lost: Collection[tuple[str, str]]) -> Pairs:
    """A service's labels without requests that it has lost, each with the name of its router."""
    rules = {}
    for router in _routers(labels):
        left = [r for r in router.requests if (router.name, key_of(r)) not in lost]
        if len(left) < len(router.requests):
            rules[router.name] = rule_of(left)
    if not rules:
        return labels
    found = {}
    for label, value in labels:
        name, _, field = label.removeprefix(_ROUTERS).partition(".")
        if not label.startswith(_ROUTERS) or name not in rules:
            found[label] = value
        elif rules[name]:
            found[label] = rules[name] if field == "rule" else value
    return pairs(found)


def settled(claimants: Collection[Claimant]) -> Mapping[str, Pairs]:
    """The labels that Traefik may read, by service: no two routers want the same requests, and
    nothing has the name of another service's."""
    lost: defaultdict[str, set[tuple[str, str]]] = defaultdict(set)
    for each in conflicts(claimants):
        lost[each.loser].add((each.router, each.requests))
    rows = sorted(claimants, key=lambda each: (each.created_ns, each.name))
    defined: dict[tuple[str, str], ServiceId] = {}
    for one in rows:
        for thing in _things(one.labels):
            defined.setdefault((one.stack, thing), one.id)
    return {one.name: _named(one, without(one.labels, lost[one.name]), defined) for one in rows}


def _named(one: Claimant, labels: Pairs, defined: Mapping[tuple[str, str], ServiceId]) -> Pairs:
    """The labels with full names, also where they refer to others."""
    own = _things(labels)

    def full(kind: str, name: str) -> str:
        thing = f"traefik.http.{kind}s.{name}"
        owner = one.id if thing in own else defined.get((one.stack, thing))
        if owner is None and kind == "middleware":
            owner = defined.get(("", thing))
        return f"{name}-{owner}" if owner else name

    found = {}
    for label, value in labels:
        *_, kinds, name, field = label.split(".", 4)
        last = field.rpartition(".")[2]
        if last in ("middlewares", "service"):
            used = (each.strip().removesuffix("@swarm") for each in value.split(","))
            value = ",".join(full(last.removesuffix("s"), each) for each in used)
        found[f"traefik.http.{kinds}.{name}-{one.id}.{field}"] = value
    return pairs(found)


def _things(labels: Pairs) -> set[str]:
    """The subjects of labels, such as "traefik.http.routers.web"."""
    return {".".join(label.split(".")[:4]) for label, _ in labels}
