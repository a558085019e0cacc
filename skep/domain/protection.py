"""Finds the routes for which the ingress router could admit requests that their labels refuse.

`Routing.hazards` has the cases that one spec decides. This module adds those that depend on other
services: a middleware that does not resolve, and a protected router that loses its requests.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from skep.domain.base import Pairs, ServiceId, pairs
from skep.domain.claims import (
    ALL_HOSTS,
    Claimant,
    Router,
    drop_hosts,
    find_conflicts,
    host_of,
    match_host,
    read_routers,
    split_references,
    to_claimant,
)
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import (
    COMMON_REDIRECT,
    HTTP,
    HTTPS,
    NO_BACKEND,
    REFUSE,
    TO_HTTPS,
    Hazard,
    routing_of,
)
from skep.domain.spec.rules import Requests, key_of
from skep.domain.spec.service import ServiceSpec
from skep.patterns import Pattern

_ROUTERS, _MIDDLEWARES = "traefik.http.routers.", "traefik.http.middlewares."
_MATCHING_FIELDS = ("rule", "rulesyntax", "entrypoints", "tls")
# The kinds of middlewares that never refuse a request.
_HARMLESS = frozenset(
    (
        *("addprefix", "chain", "compress", "contenttype", "errors", "grpcweb", "headers"),
        *("redirectregex", "redirectscheme", "replacepath", "replacepathregex", "retry"),
        *("stripprefix", "stripprefixregex"),
    )
)
_PATH = Pattern(r"Path(?:Prefix)?\(`([^`{]*)`\)")
_CACHE_SIZE = 4096
# Bounds the work for each router. A middleware beyond it counts as protection.
_CHAIN_LIMIT = 32


class _Middleware(NamedTuple):
    may_refuse: bool
    chain: tuple[str, ...] = ()
    is_defined: bool = True


_Definitions = Mapping[str, _Middleware]
_MISSING = _Middleware(may_refuse=True, is_defined=False)
_BUILT_IN: _Definitions = {
    name: _Middleware(may_refuse=name == REFUSE) for name in (TO_HTTPS, COMMON_REDIRECT, REFUSE)
}


class MissingMiddleware(Hazard, frozen=True, kw_only=True):
    """A reference to a middleware that the service's stack cannot use."""

    name: str


def find_deployed_hazards(services: Iterable[Service]) -> dict[str, list[Hazard]]:
    """Return the hazards of each service that has any, by its name."""
    return find_hazards([(row, to_claimant(row)) for row in services if not row.is_removing])


def find_hazards(services: Collection[tuple[Service, Claimant]]) -> dict[str, list[Hazard]]:
    """Like `find_deployed_hazards`, for services and the claims that they would have."""
    claimants = {claimant.name: claimant for _, claimant in services if claimant.labels}
    resolver = _Resolver(claimants.values())
    found = [(row.name, item) for row, _ in services for item in routing_of(row.spec).hazards]
    for name, claimant in claimants.items():
        found += ((name, item) for item in _find_missing(resolver, claimant))
        found += ((name, item) for item in _find_bypasses(resolver, claimant))
        found += ((name, item) for item in _find_https_gaps(resolver, claimant))
    for row, own in (item for item in services if item[0].spec.canary.test_host):
        stack = [c for c in claimants.values() if c is own or (own.stack and c.stack == own.stack)]
        found += ((row.name, item) for item in _find_test_gaps(resolver, row.spec, own, stack))
    for conflict in find_conflicts(claimants.values()):
        router, other = conflict.router, conflict.winning_router
        # Traefik would have chosen the same router.
        is_outranked = other.effective_priority > router.effective_priority
        is_covered = other.entry_points >= router.entry_points and other.has_tls >= router.has_tls
        if is_outranked and is_covered:
            continue
        lost = resolver.find_protection(claimants[conflict.loser], router)
        if lost and lost - resolver.find_protection(claimants[conflict.winner], other):
            reason = f"router {router.name[:40]!r} loses its requests to {conflict.winner}"
            hazard = Hazard(
                reason=f"{reason}, which does not use its middlewares",
                remedy=f"first remove that route from {conflict.winner}",
                rule=conflict.requests,
            )
            found.append((conflict.loser, hazard))
    hazards: dict[str, list[Hazard]] = {}
    for name, hazard in dict.fromkeys(found):
        hazards.setdefault(name, []).append(hazard)
    return hazards


def iter_protected_over_https(claimants: Collection[Claimant]) -> Iterator[Router]:
    """Yield the routers that may refuse a request, and that match no plain HTTP request."""
    resolver = _Resolver(claimants)
    for claimant in claimants:
        for router in read_routers(claimant.labels):
            is_https_only = router.has_tls or HTTP not in router.entry_points
            if is_https_only and resolver.find_protection(claimant, router):
                yield router


def refuse_protected(services: Iterable[Pairs]) -> Pairs:
    """Return the labels of routers that refuse all requests for the protected routes of services.

    Each service is given by the labels of its `Routing`. A middleware that it does not define
    itself counts as protection.
    """
    result: dict[str, str] = {}
    for index, own in enumerate(services):
        claimant = Claimant(ServiceId(""), "", "", own)
        resolver, labels = _Resolver((claimant,)), dict(claimant.labels)
        for router in read_routers(claimant.labels):
            if resolver.find_protection(claimant, router):
                name = f"{router.name}-{index}"
                result |= label_refusal(name, router, labels, router.effective_priority)
    return pairs(result)


def label_refusal(
    name: str, router: Router, labels: Mapping[str, str], priority: int
) -> dict[str, str]:
    """Return the labels of a router that responds with 403 to all requests that `router` matches.

    `labels` must define `router`.
    """
    fields = {field: labels.get(f"{_ROUTERS}{router.name}.{field}") for field in _MATCHING_FIELDS}
    fields |= {"priority": str(priority), "middlewares": REFUSE, "service": NO_BACKEND}
    fields["observability.metrics"] = "false"
    return {f"{_ROUTERS}{name}.{field}": text for field, text in fields.items() if text}


def _find_missing(resolver: _Resolver, claimant: Claimant) -> Iterator[Hazard]:
    for router in read_routers(claimant.labels):
        missing = (name for name, item in resolver.expand(claimant, router) if not item.is_defined)
        if name := next(missing, None):
            plain = name.partition("@")[0][:40]
            rename = f"refer to it as {plain!r}, and " if "@" in name else ""
            yield MissingMiddleware(
                name=name,
                reason=f"router {router.name[:40]!r} uses the middleware {name[:40]!r}, which is "
                "not defined in its stack or shared",
                remedy=f"{rename}define it in the stack, or have an admin share it from a service "
                "outside any stack: skep service create --engine process --name middlewares "
                "--replicas 0 --label "
                f"{_MIDDLEWARES}{plain}.OPTION=VALUE -- true",
                rule=router.rule,
                is_refused=True,
            )


def _find_bypasses(resolver: _Resolver, claimant: Claimant) -> Iterator[Hazard]:
    """Yield the redirects to HTTPS that take the requests of a protected router on port 443.

    A router without TLS gets no HTTPS requests by default, but in the ingress router it does. Its
    redirect then has no effect, and the request reaches the service.
    """
    routers = read_routers(claimant.labels)
    redirects = {
        host_of(key_of(requests)): router
        for router in sorted(routers, key=lambda router: router.effective_priority)
        if router.is_redirect and not router.has_tls and router.entry_points >= {HTTP, HTTPS}
        for requests in router.requests
    }
    for router in routers if redirects else ():
        for requests in router.requests if router.has_tls else ():
            other = redirects.get(host_of(key_of(requests)))
            if other is None or other.effective_priority <= router.effective_priority:
                continue
            protection = resolver.find_protection(claimant, router)
            if protection - resolver.find_protection(claimant, other):
                yield _describe_bypass(router, other)


def _find_https_gaps(resolver: _Resolver, claimant: Claimant) -> Iterator[Hazard]:
    """Yield the routers without TLS that serve, on port 443, what another protects on port 80."""
    routes = [
        (router, item) for router in read_routers(claimant.labels) for item in router.requests
    ]
    secured = {key_of(item) for router, item in routes if HTTPS in router.entry_points}
    plain = [
        (router, requests, host_of(key_of(requests)))
        for router, requests in routes
        if not router.has_tls and router.entry_points >= {HTTP, HTTPS}
    ]
    for router, requests in routes:
        if (key := key_of(requests)) in secured or not router.is_guarded:
            continue
        protection, host = resolver.find_protection(claimant, router), host_of(key)
        for other, broader, other_host in plain if protection else ():
            if host != other_host and ALL_HOSTS not in (host, other_host):
                continue
            if _takes_from(router, requests, other, broader) and (
                protection - resolver.find_protection(claimant, other)
            ):
                yield _describe_bypass(router, other)
                break


def _describe_bypass(router: Router, other: Router) -> Hazard:
    return Hazard(
        reason=f"router {other.name[:40]!r} would also serve HTTPS, without the middlewares of "
        f"{router.name[:40]!r}",
        remedy=f"set its entrypoints to {HTTP}",
        rule=router.rule,
    )


def _find_test_gaps(
    resolver: _Resolver, spec: ServiceSpec, own: Claimant, stack: Iterable[Claimant]
) -> Iterator[Hazard]:
    """Yield the protected routes of a stack that a service's test host would bypass.

    The test host gets copies only of the service's own routers, and only if they name its host.
    """
    host, test_host = routing_of(spec).tested_host, spec.canary.test_host
    copies = [
        (router, requests, resolver.find_protection(own, router))
        for router in read_routers(own.labels)
        for requests in router.requests
        if host_of(key_of(requests)) == test_host
    ]
    protected = [
        (router, requests, protection)
        for claimant in stack
        for router in read_routers(claimant.labels)
        if (protection := resolver.find_protection(claimant, router))
        for requests in router.requests
    ]
    covered = {
        (drop_hosts(requests), protection)
        for router, requests, protection in protected
        if match_host(router, requests, test_host)
    }
    for router, requests, protection in protected:
        if (drop_hosts(requests), protection) in covered:
            continue
        if match_host(router, requests, host) is not False and any(
            protection - kept and _takes_from(router, requests, copy, broader)
            for copy, broader, kept in copies
        ):
            # A service's rules must not name its test host.
            named = host if router in read_routers(own.labels) else test_host
            yield Hazard(
                reason=f"router {router.name[:40]!r} does not protect the test_host {test_host!r}",
                remedy=f"add Host(`{named}`) to its rule, or remove test_host",
                rule=router.rule,
            )


def _takes_from(router: Router, requests: Requests, other: Router, broader: Requests) -> bool:
    """Return whether the first route may win some requests of the second, on the same host."""
    paths = ([m[1] for key in item if (m := _PATH.fullmatch(key))] for item in (requests, broader))
    return router.effective_priority >= other.effective_priority and all(
        left.startswith(right) or right.startswith(left)
        for left, right in itertools.product(*paths)
    )


class _Resolver:
    """Resolves references to middlewares in the same order as `resolve_claims`."""

    def __init__(self, claimants: Iterable[Claimant]) -> None:
        self._defined: dict[str, _Definitions] = {}
        self._owners: dict[tuple[str, str], Claimant] = {}
        for claimant in sorted(claimants, key=lambda item: (item.created_at_ns, item.name)):
            self._defined[claimant.name] = _read_middlewares(claimant.labels)
            for name in self._defined[claimant.name]:
                self._owners.setdefault((claimant.stack, name), claimant)

    def expand(self, claimant: Claimant, router: Router) -> Iterator[tuple[str, _Middleware]]:
        """Yield a router's middlewares by name, including those in its chains."""
        queue = [(claimant, name) for name in router.middlewares[: _CHAIN_LIMIT + 1]]
        for user, name in itertools.islice(queue, _CHAIN_LIMIT):
            shared = self._owners.get((user.stack, name)) or self._owners.get(("", name))
            owner = user if name in self._defined[user.name] else shared or user
            middleware = self._defined[owner.name].get(name) or _BUILT_IN.get(name, _MISSING)
            queue += ((owner, item) for item in middleware.chain[: _CHAIN_LIMIT + 1 - len(queue)])
            yield name, middleware
        if len(queue) > _CHAIN_LIMIT:
            yield queue[_CHAIN_LIMIT][1], _Middleware(may_refuse=True)

    def find_protection(self, claimant: Claimant, router: Router) -> frozenset[str]:
        """Return the names of a router's middlewares that may refuse a request."""
        return frozenset(name for name, item in self.expand(claimant, router) if item.may_refuse)


@functools.lru_cache(_CACHE_SIZE)
def _read_middlewares(labels: Pairs) -> _Definitions:
    definitions: dict[str, _Middleware] = {}
    for label, value in labels:
        if label.startswith(_MIDDLEWARES):
            name, kind, *_ = label.removeprefix(_MIDDLEWARES).split(".")
            chain = split_references(value) if kind.lower() == "chain" else ()
            definitions[name] = _Middleware(kind.lower() not in _HARMLESS, chain)
    return definitions
