"""Derives a service's ingress routing from its routes and its Traefik labels.

The ingress router is Traefik, which interprets the labels itself. This module rewrites only the
cluster-specific parts: the names of entry points and certificate resolvers, and how Traefik reaches
tasks. Where that could admit a request that the labels would refuse, it reports a `Hazard`.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Iterator, Mapping

from skep.domain.base import Pairs, Struct, pairs, replace
from skep.domain.spec.rules import Requests, alternatives, format_requests, key_of, rule_of
from skep.domain.spec.service import ExposedPort, HttpRoute, Port, Protocol, RouteTls, ServiceSpec
from skep.patterns import Pattern

# The router's entry points, on ports 80 and 443.
HTTP, HTTPS = "web", "websecure"
# Common names for these entry points in stack files. Any other name maps to `HTTPS` if the router
# has TLS.
_HTTP_NAMES = frozenset(("web", "http", "insecure"))
_HTTPS_NAMES = frozenset(("websecure", "https", "web-secure", "web-secured", "secure"))
# An entry point is public if its name consists of these words. Any other may be a private one.
_PUBLIC_WORDS = _HTTP_NAMES | _HTTPS_NAMES | {"secured", "ssl", "tls", "public", "external"}
# The router's built-in middlewares. Stack files that were written for a standalone Traefik often
# use the second redirect without defining it.
TO_HTTPS, COMMON_REDIRECT, REFUSE = "skep-to-https", "https-redirect", "skep-refuse"
NO_BACKEND = "noop@internal"
"""Traefik's service for routers that only redirect or block requests."""
DEFAULT_PORT = 80
TEST_ROUTER_SUFFIX = "-skep-test"
"""Ends the names of the routers for `CanaryPolicy.test_host`."""
# The routing of a service is computed on every task change.
_CACHE_SIZE = 4096

LABEL_PREFIX = "traefik."
_ROUTERS, _SERVICES = ("http", "routers"), ("http", "services")
_ROUTER_FIELDS = (
    *("rule", "entrypoints", "middlewares", "service", "priority", "tls"),
    *("rulesyntax", "observability"),
)
# Ignored, because Skep selects the healthy tasks itself.
_OWN_BALANCING = frozenset(("healthcheck", "swarm", "passivehealthcheck"))
_HOST = Pattern(r"\bHost(?:Header)?\(([^)]*)\)")
_ENTRY = Pattern(r"Host\(`([\w.-]+)`\)(?: && Path(?:Prefix)?\(`(/[^`{\s]*)`\))?")
_QUOTED = Pattern(r"[`\"]([^`\"]+)[`\"]")
# Detects Traefik 2 syntax: matchers with several values, placeholders in braces, and old matcher
# names.
_OLD_RULE = Pattern(
    r"\b(?:Host|HostHeader|Path|PathPrefix|Method|ClientIP)\(\s*[`\"][^`\"]*[`\"]\s*,"
    r"|\b(?:HostRegexp|Path|PathPrefix)\([^){]{0,512}\{(?![0-9,]{1,9}\})"
    r"|\b(?:Headers|HeadersRegexp|HostHeader)\(|\bQuery\(\s*[`\"][^`\"=]{0,512}="
)
_OLD_PROTECTION = Pattern(r"traefik\.(?:[^.]+\.)?frontend\.(?:auth|whitelist)")
_PROTECTION = Pattern(r"traefik\.http\.routers\.([^.]+\.(?:middlewares|tls\.options))")
_PRIORITY = Pattern(r"0|[+-]?[1-9][0-9]{0,18}")
_OLD_REFERENCE = Pattern(r"@docker\b")


class Hazard(Struct, frozen=True, kw_only=True):
    """A reason why the ingress router could admit a request that a service's labels refuse."""

    reason: str
    remedy: str
    rule: str = ""
    """The rule of the affected router, or "" if the hazard is not limited to one."""
    is_refused: bool = False
    """Whether the ingress router refuses the affected requests instead."""

    def list_requests(self) -> list[str]:
        """Return the keys of the affected requests."""
        return list(map(key_of, alternatives(self.rule))) if self.rule else []

    def describe(self) -> str:
        """Return the effect on a deployed service, and its reason."""
        requests = [format_requests(key)[:100] for key in self.list_requests()]
        what = f"requests for {requests[0]}" if requests else "requests"
        state = "are refused" if self.is_refused else "may be unprotected"
        return f"{what}{' and more' if requests[1:] else ''} {state}: {self.reason}"


class Routing(Struct, frozen=True, kw_only=True):
    """A service's part of the ingress router configuration."""

    labels: Pairs = ()
    """The labels for Traefik."""
    ports: tuple[int, ...] = ()
    """The task ports that the router connects to."""
    hosts: tuple[str, ...] = ()
    """The host names that the service serves."""
    secured: tuple[str, ...] = ()
    """The subset of `hosts` that need certificates."""
    notes: tuple[str, ...] = ()
    """User-facing warnings about labels that have no effect."""
    entries: tuple[tuple[str, str, bool], ...] = ()
    """The host and path of each route that has a URL, and whether it is meant for HTTPS."""
    tested_host: str = ""
    """The host for which `CanaryPolicy.test_host` has copies of the routes."""
    hazards: tuple[Hazard, ...] = ()
    """The hazards that do not depend on other services; see `skep.domain.protection`."""


NO_ROUTING = Routing()


def routing_of(spec: ServiceSpec) -> Routing:
    """Return the routing of a service, or `NO_ROUTING` if it has none."""
    container = spec.task.run.container
    labels = tuple(pair for pair in spec.labels if pair[0].lower().startswith(LABEL_PREFIX))
    routes = () if container.network_mode else spec.routes
    if not (labels or routes):
        return NO_ROUTING
    routing = _routing(spec.name, labels, routes, default_port(spec), spec.canary.test_host)
    if container.network_mode:
        ignored, routing = _list_protection(routing.labels), NO_ROUTING
        why, remedy = "the service sets network_mode", "remove network_mode, or the labels"
    else:
        ignored = _list_protection(container.labels) if routing.labels else []
        # A preview adds a prefix to the names of routers.
        kept = "\n".join((*_list_protection(labels), "")) if ignored else ""
        ignored = [key for key in ignored if f"{key}\n" not in kept]
        why, remedy = "it is a container label", "move it to the service's labels (deploy.labels)"
    if not ignored:
        return routing
    reason = f"the label traefik.http.routers.{ignored[0][:100]} is ignored because {why}"
    return replace(routing, hazards=(*routing.hazards, Hazard(reason=reason, remedy=remedy)))


def _list_protection(labels: Pairs) -> list[str]:
    """Return the router and field of each label that may make a router refuse requests."""
    return [match[1] for key, _ in labels if (match := _PROTECTION.fullmatch(key.lower()))]


@functools.lru_cache(_CACHE_SIZE)
def _routing(
    name: str, labels: Pairs, routes: tuple[HttpRoute, ...], port: int, test_host: str
) -> Routing:
    reader = _RoutingBuilder(name, port)
    reader.read(labels)
    for number, route in enumerate(routes):
        reader.add(number, route)
    if test_host:
        reader.add_test_host(test_host, routes[0].host if routes else "")
    return reader.result()


def is_on_ingress(spec: ServiceSpec) -> bool:
    """Return whether a service's tasks attach to the ingress network.

    Nodes reach tasks over this network. Host-mode ports also need it, because it connects the
    node's network namespace to the namespaces of its tasks.
    """
    # Routes always have a port. Do not parse them here, because their number may not have been
    # validated yet.
    has_routes = bool(spec.routes) and not spec.task.run.container.network_mode
    return bool(spec.ports or has_routes or routing_of(spec).ports)


class _Router:
    """The labels of one Traefik router, by field."""

    def __init__(self) -> None:
        self.fields: dict[str, str] = {}

    @property
    def has_tls(self) -> bool:
        """Whether the router serves only HTTPS."""
        named = (name for name in self.fields if name == "tls" or name.startswith("tls."))
        return any(self.fields[name].lower() != "false" for name in named)

    @property
    def has_tls_options(self) -> bool:
        """Whether the router selects its own TLS options, which may require client certificates."""
        return self.fields.get("tls.options", "").partition("@")[0] not in ("", "default")

    @property
    def may_refuse(self) -> bool:
        """Whether the router may refuse some of the requests that it matches."""
        return bool(self.fields.get("middlewares")) or self.has_tls_options

    def entry_points(self) -> tuple[str, ...]:
        """Return the router's entry points, mapped to their names in this cluster."""
        names = dict.fromkeys(self._map_entry_points().values())
        return tuple(names) or ((HTTPS,) if self.has_tls else (HTTP, HTTPS))

    def list_private_entry_points(self) -> list[str]:
        """Return the entry points that may be private, and open a port that the others do not."""
        mapped = self._map_entry_points()
        public = {to for name, to in mapped.items() if {*re.split("[-_]", name)} <= _PUBLIC_WORDS}
        return [name for name, to in mapped.items() if to not in public]

    def _map_entry_points(self) -> dict[str, str]:
        mapped, other = {}, HTTPS if self.has_tls else HTTP
        for name in self.fields.get("entrypoints", "").split(","):
            if name := name.strip().lower():
                mapped[name] = (
                    HTTPS if name in _HTTPS_NAMES else HTTP if name in _HTTP_NAMES else other
                )
        return mapped


class _RoutingBuilder:
    """Builds a `Routing` from a service's labels and routes."""

    def __init__(self, service_name: str, port: int) -> None:
        # Dots separate the parts of a label. "a.b" must not share its routers with "a-b".
        self._name = re.sub(r"[^A-Za-z0-9_-]", "-", service_name.replace(".", "-dot-"))
        self._port = str(port)
        self._routers: dict[str, _Router] = {}
        self._services: dict[str, dict[str, str]] = {}
        self._others: dict[str, str] = {}
        self._notes: dict[str, None] = {}
        self._hazards: list[Hazard] = []
        self._old_protection = ""
        self._tested_host = ""

    def read(self, labels: Iterable[tuple[str, str]]) -> None:
        """Add a service's Traefik labels, unless they disable routing."""
        by_key = {key.lower(): value for key, value in labels}
        enable = by_key.get("traefik.enable", "true").lower()
        if enable in ("1", "t"):
            self._report(f"traefik.enable={enable} disables its labels", "set it to true or false")
        if enable != "true":
            return
        self._old_protection = next(filter(_OLD_PROTECTION.match, by_key), "")[:100]
        # Traefik ignores case in the names of routers.
        spellings: dict[str, str] = {}
        for key, value in labels:
            _, *path = key.split(".")
            kind = tuple(part.lower() for part in path[:2])
            if kind == _ROUTERS and len(path) > 3:
                name = spellings.setdefault(path[2].lower(), path[2])
                router = self._routers.setdefault(name, _Router())
                router.fields[".".join(path[3:]).lower()] = _OLD_REFERENCE.sub("@swarm", value)
            elif kind == _SERVICES and len(path) > 3:
                self._add_service(path[2], [part.lower() for part in path[3:]], value)
            elif kind == ("http", "middlewares") and len(path) > 3:
                name = ".".join(path[2:])
                self._others[f"traefik.http.middlewares.{name}"] = _OLD_REFERENCE.sub(
                    "@swarm", value
                )
            elif kind[:1] in (("tcp",), ("udp",)):
                self._note(f"{kind[0]} routers are ignored; publish the port instead")
            elif kind[:1] in (("frontend",), ("port",)):
                self._note("Traefik 1 labels are ignored; use Traefik 2 or 3 labels")
        self._routers = {
            name: router for name, router in self._routers.items() if self._accept(name, router)
        }
        if any(router.has_tls_options for router in self._routers.values()):
            self._refuse_all()

    def _accept(self, name: str, router: _Router) -> bool:
        """Report what is lost in translating a router, and return whether it is served."""
        fields, subject = router.fields, f"router {name[:40]!r}"
        rule, service = fields.get("rule", ""), fields.get("service", "")
        if service.endswith("@internal") and service != NO_BACKEND:
            self._note("the ingress router has no dashboard")
            return False
        if not rule:
            # Traefik would route the service's name to it, although nobody has claimed that host.
            reason = f"{subject} is ignored because it has no rule"
            if router.may_refuse:
                self._report(reason, "add a rule; labels cannot protect an x-http route")
            else:
                self._note(reason)
            return False
        if service == NO_BACKEND and self._redirects_to_https(router):
            # On port 443, where every router has TLS, it would hide the router that it leads to.
            self._note(f"{subject} is ignored because it only redirects to HTTPS, with {service}")
            return False
        if service == NO_BACKEND and not all(map(_has_host, alternatives(rule))):
            self._report(f"{subject} is ignored because it has no host", "add Host() to its rule")
            return False
        if private := router.list_private_entry_points():
            reason = f"{subject} would open the entry point {private[0][:40]!r} to everyone"
            remedy = f"use {HTTP} or {HTTPS}, with an ipallowlist middleware to keep it private"
            self._report(reason, remedy, rule)
        if not _PRIORITY.fullmatch(fields.get("priority", "0")):
            self._report(f"{subject} has an invalid priority", "use a decimal integer", rule)
        if unknown := [key for key in fields if key.partition(".")[0] not in _ROUTER_FIELDS]:
            reason = f"{subject} has the unsupported option {unknown[0][:40]!r}"
            self._report(reason, f"use only {', '.join(_ROUTER_FIELDS)}", rule)
        return True

    def _redirects_to_https(self, router: _Router) -> bool:
        """Return whether a router does only that. Other services' middlewares go by name."""
        name = router.fields.get("middlewares", "").strip().removesuffix("@swarm")
        prefix = f"traefik.http.middlewares.{name}."
        kinds = {key.split(".")[4].lower() for key in self._others if key.startswith(prefix)}
        return kinds == {"redirectscheme"} if kinds else "https" in name and "," not in name

    def _refuse_all(self) -> None:
        """Serve none of the labels, and keep broader routers from serving what they protect."""
        reason = "tls.options is not supported, and may require client certificates"
        self._routers = {name: item for name, item in self._routers.items() if item.may_refuse}
        self._others, self._services = {}, {}
        for router in self._routers.values():
            router.fields |= {"middlewares": REFUSE, "service": NO_BACKEND}
            remedy = "remove that label to serve the routes without it"
            self._report(reason, remedy, router.fields["rule"], is_refused=True)

    def _add_router(self, name: str, router: _Router) -> None:
        if name in self._routers:
            self._report(f"router {name[:40]!r} is replaced by one of Skep's", "rename it")
        self._routers[name] = router

    def _add_service(self, name: str, path: list[str], value: str) -> None:
        fields = self._services.setdefault(name, {})
        if path[0] == "loadbalancer" and path[1:2] and path[1] in _OWN_BALANCING:
            return
        fields[".".join(path)] = value

    def add(self, number: int, route: HttpRoute) -> None:
        """Add a route from the spec."""
        name = f"{self._name}-{number}"
        rule = f"Host(`{route.host}`)" + (f" && PathPrefix(`{route.path}`)" if route.path else "")
        plain = _Router()
        plain.fields = {"rule": rule, "entrypoints": HTTP, "service": name}
        self._add_router(name, plain)
        if route.tls is RouteTls.AUTO:
            secured = _Router()
            secured.fields = {**plain.fields, "entrypoints": HTTPS, "tls": "true"}
            self._add_router(f"{name}-tls", secured)
            plain.fields["middlewares"] = TO_HTTPS
        self._services[name] = {_PORT: str(route.port or self._port)}

    def add_test_host(self, test_host: str, host: str) -> None:
        """Serve `test_host` with copies of the routers for `host`, by default the first host.

        The copies keep their middlewares and priorities, so that protected paths stay protected.
        """
        rules = {name: router.fields.get("rule", "") for name, router in self._routers.items()}
        keys = (key for rule in rules.values() for option in alternatives(rule) for key in option)
        first = next((key for key in keys if key.startswith("Host(")), "Host()")
        original = f"Host(`{host}`)" if host else first
        self._tested_host = original.removeprefix("Host(`").removesuffix("`)")
        for name, rule in rules.items():
            options = [option for option in alternatives(rule) if original in option]
            if not options:
                continue
            router, copy = self._routers[name], _Router()
            copy.fields = {k: v for k, v in router.fields.items() if not k.startswith("tls")}
            copy.fields["rule"] = rule_of(o | {original: f"Host(`{test_host}`)"} for o in options)
            if copy.fields.get("priority", "0") == "0":
                copy.fields["priority"] = str(len(rule))  # Traefik's default.
            if router.has_tls:
                copy.fields["tls"] = "true"
            self._add_router(f"{name}{TEST_ROUTER_SUFFIX}", copy)

    def result(self) -> Routing:
        """Return the routing."""
        routers = self._routers
        has_backend = any(item.fields.get("service") != NO_BACKEND for item in routers.values())
        ports = self._ports() if has_backend else ()
        if has_backend and (old := self._old_protection):
            self._report(f"the Traefik 1 label {old!r} is ignored", "use a middleware")
        labels = dict(self._others)
        if ports:
            labels |= {f"traefik.http.services.{name}": value for name, value in self._balancers()}
        hosts: set[str] = set()
        secured: set[str] = set()
        for name, router in routers.items():
            hosts.update(_hosts(router))
            if HTTPS in router.entry_points():
                secured.update(_hosts(router))
            for field, value in _rewritten(router):
                labels[f"traefik.http.routers.{name}.{field}"] = value
        return Routing(
            labels=pairs(labels),
            ports=ports,
            hosts=tuple(sorted(hosts)),
            secured=tuple(sorted(secured)),
            notes=tuple(self._notes),
            entries=_list_entries(routers),
            tested_host=self._tested_host,
            hazards=tuple(self._hazards),
        )

    def _ports(self) -> tuple[int, ...]:
        if not self._services:
            self._services[self._name] = {}
        ports = set()
        for name, fields in self._services.items():
            port = fields.setdefault(_PORT, self._port)
            if (
                port.isascii()
                and port.isdigit()
                and len(port) <= _PORT_DIGITS
                and 0 < int(port) < 65536
            ):
                ports.add(int(port))
            else:
                self._note(f"invalid port {port[:40]!r} for {name}")
                del fields[_PORT]
        return tuple(sorted(ports))

    def _balancers(self) -> Iterator[tuple[str, str]]:
        for name, fields in self._services.items():
            for field, value in fields.items():
                yield f"{name}.{field}", value

    def _note(self, text: str) -> None:
        self._notes[text] = None

    def _report(
        self, reason: str, remedy: str, rule: str = "", *, is_refused: bool = False
    ) -> None:
        self._hazards.append(Hazard(reason=reason, remedy=remedy, rule=rule, is_refused=is_refused))


_PORT = "loadbalancer.server.port"
# `int` raises ValueError for thousands of digits. This leaves room for leading zeros.
_PORT_DIGITS = 20


def default_port(spec: ServiceSpec) -> int:
    """Return a service's default HTTP port: its only published or exposed TCP port, or 80."""
    declared: Iterable[Port | ExposedPort] = (*spec.ports, *spec.exposed)
    ports = {port.target for port in declared if port.protocol is Protocol.TCP}
    return ports.pop() if len(ports) == 1 else DEFAULT_PORT


def _has_host(requests: Requests) -> bool:
    return any(key.startswith("Host(") for key in requests)


def _rewritten(router: _Router) -> Iterator[tuple[str, str]]:
    """Yield a router's fields, adapted to this cluster.

    Certificate resolvers are dropped, because certificates are loaded from files.
    """
    yield "entrypoints", ",".join(router.entry_points())
    if router.has_tls:
        yield "tls", "true"
    for field, value in router.fields.items():
        if field not in ("entrypoints", "tls", "rulesyntax") and not field.startswith("tls."):
            yield field, value
    syntax = router.fields.get("rulesyntax", "").lower()
    if syntax == "v2" or (syntax != "v3" and _OLD_RULE.search(router.fields["rule"])):
        yield "rulesyntax", "v2"


def _list_entries(routers: Mapping[str, _Router]) -> tuple[tuple[str, str, bool], ...]:
    """Return `Routing.entries`, which omit the canary's test host."""
    is_https: dict[tuple[str, str], bool] = {}
    for name, router in routers.items():
        if name.endswith(TEST_ROUTER_SUFFIX) or router.fields.get("service") == NO_BACKEND:
            continue
        for option in alternatives(router.fields["rule"]):
            if match := _ENTRY.fullmatch(key_of(option)):
                key = match[1], match[2] or "/"
                is_secure = router.has_tls or HTTP not in router.entry_points()
                is_https[key] = is_https.get(key, False) or is_secure
    return tuple((*key, value) for key, value in is_https.items())


def _hosts(router: _Router) -> Iterator[str]:
    """Yield the host names that a router serves, from its TLS domains or else from its rule."""
    listed = [value for name, value in router.fields.items() if name.startswith("tls.domains[")]
    rule = router.fields.get("rule", "")
    # Trim the rule after its last ")", so that unclosed matchers are not each scanned to the end.
    matchers = _HOST.findall(rule[: rule.rfind(")") + 1])
    texts = listed or [name for matched in matchers for name in _QUOTED.findall(matched)]
    for text in texts:
        for name in text.split(","):
            if name := name.strip().lower().rstrip("."):
                yield name
