"""Writes the override file that routes a web application by host name instead of port 80."""

from __future__ import annotations

import json
import re
import textwrap

from skep.domain.options.ports import PORTS, format_exposed_port, format_port, parse_short_ports
from skep.domain.options.values import BadValue
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import ExposedPort, Port, Protocol, ProxyProtocol, ServiceSpec

HTTP_PORT, HTTPS_PORT = 80, 443
_LABEL_LIMIT = 63
ANY_PROJECT = (
    "merge this into the project's override file (a new compose.override.yaml if it has none), or "
    "into a last -f FILE"
)
"""How to apply the file if it is not known how the project's files are selected."""


def can_override(spec: ServiceSpec) -> bool:
    """Return whether a service publishes port 80, and a route could replace that."""
    return any(map(is_http, spec.ports)) and not spec.task.run.container.network_mode


def advise_override(spec: ServiceSpec, stack: str, usage: str = ANY_PROJECT) -> str:
    """Return advice that ends with an override file, or "" if routing cannot replace port 80.

    The file applies to the service's key in `stack`. It unpublishes ports 80 and 443, keeps the
    other ports, and adds a route unless the service has one. `usage` says how to apply it.
    """
    if not (can_override(spec) and spec.name.startswith(f"{stack}_")):
        return ""
    web = next(filter(is_http, spec.ports))
    dropped = [port for port in spec.ports if is_web(port)]
    kept = [_write_port(port) for port in spec.ports if port not in dropped]
    lines = [f"ports: !override {_write(kept)}"]
    # The relay data plane serves a virtual IP only on published and exposed ports.
    targets = dict.fromkeys(ExposedPort(target=p.target, protocol=p.protocol) for p in dropped)
    if exposed := [format_exposed_port(port) for port in targets if port not in spec.exposed]:
        lines.append(f"expose: {_write(exposed)}")
    intro = "to route requests by host name instead"
    if not routing_of(spec).ports:
        label = re.sub(r"[^a-z0-9]+", "-", stack.lower())[:_LABEL_LIMIT].strip("-") or "app"
        lines.append(f"x-http: {{host: {label}.example.org, port: {web.target}}}")
        intro += " (enter your own)"
    if any(port.published == HTTPS_PORT for port in dropped):
        lines += [
            f"# The router terminates TLS (add 'tls: auto'), so port {web.target} must serve",
            "# the application, and not redirect to HTTPS.",
        ]
    if any(port.proxy_protocol is not ProxyProtocol.NONE for port in dropped):
        lines.append("# The router sends X-Forwarded-For, so turn off the PROXY protocol.")
    if web.single_ip:
        lines.append(f"# The router is reachable on all addresses, not only on {web.host_ip}.")
    key = spec.name.removeprefix(f"{stack}_")
    body = textwrap.indent("\n".join(lines), "    ")
    file = f"services:\n  {_write_key(key)}:\n{body}"
    return f"{intro}, {usage}:\n\n{textwrap.indent(file, '    ')}"


def is_http(port: Port) -> bool:
    """Return whether a port is published as TCP port 80."""
    return port.published == HTTP_PORT and port.protocol is Protocol.TCP


def is_web(port: Port) -> bool:
    """Return whether the override file unpublishes a port."""
    return is_http(port) or port.published == HTTPS_PORT


def _write_port(port: Port) -> object:
    short = format_port(port)
    try:
        if parse_short_ports(short) == [port]:
            return short.removesuffix("/tcp")
    except BadValue:
        pass
    return PORTS.write((port,))[0]


def _write(value: object) -> str:
    """Write a value in YAML's flow style, so that interpolation leaves it unchanged."""
    return json.dumps(value).replace("$", "$$")


def _write_key(key: str) -> str:
    return key if re.fullmatch(r"[a-z][\w.-]*", key) and key != "null" else json.dumps(key)
