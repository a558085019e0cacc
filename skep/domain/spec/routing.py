"""The routing of a service by the ingress router, from its routes and its labels for Traefik.

The router is Traefik, and reads labels itself. Only what differs between clusters is replaced here:
the names of entry points and certificate resolvers, and all that says how Traefik reaches tasks.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Iterator

from skep.domain.base import Pairs, Struct, pairs
from skep.domain.spec.service import ExposedPort, HttpRoute, Port, Protocol, RouteTls, ServiceSpec

# The router's entry points, at ports 80 and 443.
HTTP, HTTPS = "web", "websecure"
# What stack files commonly call them. A router at any other is at `HTTPS` if it has TLS.
_HTTP_NAMES = frozenset(("web", "http", "insecure"))
_HTTPS_NAMES = frozenset(("websecure", "https", "web-secure", "web-secured", "secure"))
# A middleware of the router itself, which redirects to HTTPS.
TO_HTTPS = "skep-to-https"
DEFAULT_PORT = 80
# Each change of a task asks for its service's routing.
_REMEMBERED = 4096

LABEL_PREFIX = "traefik."
_ROUTERS, _SERVICES = ("http", "routers"), ("http", "services")
# Skep itself finds healthy tasks.
_OWN_BALANCING = frozenset(("healthcheck", "swarm", "passivehealthcheck"))
_HOST = re.compile(r"\bHost(?:Header)?\(([^)]*)\)")
_QUOTED = re.compile(r"[`\"]([^`\"]+)[`\"]")
# Matchers with several values, placeholders in braces, and names that Traefik 2 had.
_OLD_RULE = re.compile(
    r"\b(?:Host|HostHeader|Path|PathPrefix|Method|ClientIP)\(\s*[`\"][^`\"]*[`\"]\s*,"
    r"|\b(?:HostRegexp|Path|PathPrefix)\([^){]{0,512}\{|\bHeaders(?:Regexp)?\("
)
_OLD_REFERENCE = re.compile(r"@docker\b")


class Routing(Struct, frozen=True, kw_only=True):
    """A service's part of the router's configuration.

    `labels` are for Traefik. `ports` are those of the tasks that the router connects to. `hosts`
    are the names that it serves, and `secured` those of them that need certificates. `notes` say
    for people what has no effect.
    """

    labels: Pairs = ()
    ports: tuple[int, ...] = ()
    hosts: tuple[str, ...] = ()
    secured: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


NO_ROUTING = Routing()


def routing_of(spec: ServiceSpec) -> Routing:
    """The routing of this service; `NO_ROUTING` if it has none."""
    if spec.task.run.container.network_mode:
        return NO_ROUTING
    labels = tuple(pair for pair in spec.labels if pair[0].lower().startswith(LABEL_PREFIX))
    if not (labels or spec.routes):
        return NO_ROUTING
    return _routing(spec.name, labels, spec.routes, default_port(spec))


@functools.lru_cache(_REMEMBERED)
def _routing(name: str, labels: Pairs, routes: tuple[HttpRoute, ...], port: int) -> Routing:
    reader = _Reader(name, port)
    reader.read(labels)
    for number, route in enumerate(routes):
        reader.add(number, route)
    return reader.result()


def is_on_ingress(spec: ServiceSpec) -> bool:
    """Whether a service's tasks are on the ingress network, by which nodes reach them. Ports in
    host mode need it too: it is the way from a node's own namespace to those of its tasks."""
    # Routes always have a port. This is asked before their number is checked, so do not read them.
    has_routes = bool(spec.routes) and not spec.task.run.container.network_mode
    return bool(spec.ports or has_routes or routing_of(spec).ports)


class _Router:
    """The labels of one of Traefik's routers, by field."""

    def __init__(self) -> None:
        self.fields: dict[str, str] = {}

    @property
    def has_tls(self) -> bool:
        """Whether it is for HTTPS alone."""
        named = (name for name in self.fields if name == "tls" or name.startswith("tls."))
        return any(self.fields[name].lower() != "false" for name in named)

    def entry_points(self) -> tuple[str, ...]:
        """The router's entry points, by their names in this cluster."""
        found: dict[str, None] = {}
        for name in self.fields.get("entrypoints", "").split(","):
            if name := name.strip().lower():
                is_https = self.has_tls if name not in _HTTP_NAMES | _HTTPS_NAMES else None
                found[HTTPS if is_https or name in _HTTPS_NAMES else HTTP] = None
        return tuple(found) or ((HTTPS,) if self.has_tls else (HTTP, HTTPS))


class _Reader:
    """Collects what a service's labels and routes say."""

    def __init__(self, service_name: str, port: int) -> None:
        self._name = re.sub(r"[^A-Za-z0-9_-]", "-", service_name)
        self._port = str(port)
        self._routers: dict[str, _Router] = {}
        self._services: dict[str, dict[str, str]] = {}
        self._others: dict[str, str] = {}
        self._notes: dict[str, None] = {}

    def read(self, labels: Iterable[tuple[str, str]]) -> None:
        """Add what labels say, unless they disable the service."""
        by_key = {key.lower(): value for key, value in labels}
        if by_key.get("traefik.enable", "true").lower() != "true":
            return
        for key, value in labels:
            _, *path = key.split(".")
            kind = tuple(part.lower() for part in path[:2])
            if kind == _ROUTERS and len(path) > 3:
                router = self._routers.setdefault(path[2], _Router())
                router.fields[".".join(path[3:]).lower()] = _OLD_REFERENCE.sub("@swarm", value)
            elif kind == _SERVICES and len(path) > 3:
                self._add_service(path[2], [part.lower() for part in path[3:]], value)
            elif kind == ("http", "middlewares") and len(path) > 3:
                name = ".".join(path[2:])
                self._others[f"traefik.http.middlewares.{name}"] = _OLD_REFERENCE.sub(
                    "@swarm", value
                )
            elif kind[:1] in (("tcp",), ("udp",)):
                self._note(f"{kind[0]} routers have no effect: publish the port")
            elif kind[:1] in (("frontend",), ("port",)):
                self._note("labels of Traefik 1 have no effect: use those of version 2 or 3")

    def _add_service(self, name: str, path: list[str], value: str) -> None:
        fields = self._services.setdefault(name, {})
        if path[0] == "loadbalancer" and path[1:2] and path[1] in _OWN_BALANCING:
            return
        fields[".".join(path)] = value

    def add(self, number: int, route: HttpRoute) -> None:
        """Add a route of the spec."""
        name = f"{self._name}-{number}"
        rule = f"Host(`{route.host}`)" + (f" && PathPrefix(`{route.path}`)" if route.path else "")
        plain = _Router()
        plain.fields = {"rule": rule, "entrypoints": HTTP, "service": name}
        self._routers[name] = plain
        if route.tls is RouteTls.AUTO:
            secured = _Router()
            secured.fields = {**plain.fields, "entrypoints": HTTPS, "tls": "true"}
            self._routers[f"{name}-tls"] = secured
            plain.fields["middlewares"] = TO_HTTPS
        self._services[name] = {_PORT: str(route.port or self._port)}

    def result(self) -> Routing:
        """All of it. Routers of programs inside Traefik, such as its dashboard, are left out."""
        routers = {
            name: router
            for name, router in self._routers.items()
            if not router.fields.get("service", "").endswith("@internal")
        }
        if len(routers) < len(self._routers):
            self._note("the router has no dashboard")
        ports = self._ports() if routers else ()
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
        )

    def _ports(self) -> tuple[int, ...]:
        if not self._services:
            self._services[self._name] = {}
        found = set()
        for name, fields in self._services.items():
            port = fields.setdefault(_PORT, self._port)
            if (
                port.isascii()
                and port.isdigit()
                and len(port) <= _PORT_DIGITS
                and 0 < int(port) < 65536
            ):
                found.add(int(port))
            else:
                self._note(f"{port[:40]!r}, the port of {name}, is no port")
                del fields[_PORT]
        return tuple(sorted(found))

    def _balancers(self) -> Iterator[tuple[str, str]]:
        for name, fields in self._services.items():
            for field, value in fields.items():
                yield f"{name}.{field}", value

    def _note(self, text: str) -> None:
        self._notes[text] = None


_PORT = "loadbalancer.server.port"
# `int` raises ValueError for thousands of digits. This leaves room for leading zeros.
_PORT_DIGITS = 20


def default_port(spec: ServiceSpec) -> int:
    """The port of a service's tasks that serves HTTP, if nothing says which: the only one that is
    published or exposed, else 80."""
    known: Iterable[Port | ExposedPort] = (*spec.ports, *spec.exposed)
    ports = {port.target for port in known if port.protocol is Protocol.TCP}
    return ports.pop() if len(ports) == 1 else DEFAULT_PORT


def _rewritten(router: _Router) -> Iterator[tuple[str, str]]:
    """The router's fields in this cluster. Certificates are files, and no resolver's."""
    yield "entrypoints", ",".join(router.entry_points())
    if router.has_tls:
        yield "tls", "true"
    for field, value in router.fields.items():
        if field not in ("entrypoints", "tls", "rulesyntax") and not field.startswith("tls."):
            yield field, value
    if _OLD_RULE.search(router.fields.get("rule", "")):
        yield "rulesyntax", "v2"


def _hosts(router: _Router) -> Iterator[str]:
    """The names that a router serves: those that its TLS settings list, or those of its rule."""
    listed = [value for name, value in router.fields.items() if name.startswith("tls.domains[")]
    rule = router.fields.get("rule", "")
    # Each unclosed matcher would be searched to the end of the rule.
    matchers = _HOST.findall(rule[: rule.rfind(")") + 1])
    texts = listed or [name for matched in matchers for name in _QUOTED.findall(matched)]
    for text in texts:
        for name in text.split(","):
            if name := name.strip().lower().rstrip("."):
                yield name
