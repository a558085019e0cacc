"""Published and exposed ports of a service."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from skep.domain.options import dockervalues, values
from skep.domain.options.option import (
    Option,
    Shape,
    Type,
    items,
    parts_text,
    said,
    to_docker,
    written,
)
from skep.domain.options.types import TEXT, TRUTH, choice, unless_empty, word
from skep.domain.spec.service import Balance, ExposedPort, Port, PortMode, Protocol, ProxyProtocol

# Each published port is a listener on every node. Some applications need a small range, but
# "1-65535" is certainly a mistake.
PORT_LIMIT = 1000
# The address in "127.0.0.1:8080:80" or "[::1]:8080:80".
_HOST_IP = re.compile(r"(?:\[(?P<ipv6>[^\]]*)\]|(?P<ipv4>[^:]*)):(?=[0-9-]*:)")


def protocol(text: str) -> Protocol:
    """Parse a protocol, such as the "tcp" in "80/tcp". Raise BadValue if it is not supported."""
    protocols = {member.value: member for member in Protocol}
    word = text.strip().lower()
    if word in protocols:
        return protocols[word]
    if word == "sctp":
        raise values.BadValue("protocol 'sctp' is not supported yet; use 'tcp' or 'udp'")
    raise values.BadValue(f"invalid protocol '{text[:40]}': must be 'tcp' or 'udp'")


def short_ports(text: str) -> list[Port]:
    """Parse the short port syntax. Raise BadValue if it is invalid.

    Examples: "80", "8080:80", "8080:80/tcp", "8000-8009:80-89", "8000-8009:80",
    "127.0.0.1:8080:80". The address, published port and protocol may be empty, as unset variables
    leave them.
    """
    numbers, *protocols = text.split("/")
    transport = protocol((protocols and protocols[0]) or "tcp")
    address = _HOST_IP.match(numbers)
    host = address and (address["ipv6"] or address["ipv4"])
    host_ip = values.host_ip(host) if host else ""
    published_text, _, target_text = numbers[address.end() if address else 0 :].rpartition(":")
    try:
        targets: Sequence[int] = values.port_range(target_text)
        # Without a published port, the cluster picks one.
        published: Sequence[int | None]
        published = values.port_range(published_text) if published_text else [None] * len(targets)
    except values.BadValue as error:
        raise values.BadValue(
            f"{error}; expected a port such as '8080:80', '80' or '53:53/udp'"
        ) from None
    if max(len(targets), len(published)) > PORT_LIMIT:
        raise values.BadValue(f"cannot publish '{text}': more than {PORT_LIMIT} ports")
    if len(targets) == 1:
        # As in Swarm, all published ports map to the same target.
        targets = [targets[0]] * len(published)
    if len(published) != len(targets):
        raise values.BadValue(
            f"'{text}' maps {len(published)} published ports to {len(targets)} target ports; both "
            "ranges must have the same length"
        )
    return [
        Port(target=target, published=published_port, protocol=transport, host_ip=host_ip)
        for published_port, target in zip(published, targets, strict=True)
    ]


def exposed_ports(text: str) -> list[ExposedPort]:
    """Parse "80", "53/udp" or "8000-8009". Raise BadValue if the text is invalid."""
    numbers, _, protocol_text = text.partition("/")
    transport = protocol(protocol_text or "tcp")
    if ":" in numbers:
        raise values.BadValue(
            f"'{text[:40]}' is a port mapping; move it to 'ports', or expose only "
            f"'{numbers.rpartition(':')[2]}'"
        )
    try:
        targets = values.port_range(numbers)
    except values.BadValue as error:
        raise values.BadValue(f"{error}; expected a port such as '80' or '53/udp'") from None
    if len(targets) > PORT_LIMIT:
        raise values.BadValue(f"cannot expose '{text}': more than {PORT_LIMIT} ports")
    return [ExposedPort(target=target, protocol=transport) for target in targets]


def _is_proxied(port: Port) -> bool:
    return port.proxy_protocol is not ProxyProtocol.NONE or port.accepts_proxy_protocol


def _bad_port(port: Port) -> str:
    if _is_proxied(port) and port.protocol is not Protocol.TCP:
        return "the PROXY protocol requires TCP; remove it, or publish the port as tcp"
    return ""


def _written_port(port: Port) -> dict[str, Any]:
    """Return the long syntax. `x-proxy-protocol` is just a version if headers are only sent."""
    fields = written(port, PORTS.options)
    fields |= {"protocol": word(port.protocol), "mode": word(port.mode)}
    header = fields.get("x-proxy-protocol", {})
    if header.keys() == {"send"}:
        fields["x-proxy-protocol"] = header["send"]
    return {key: fields[key] for key in ("target", "published", *fields) if key in fields}


def _bad_host_ip(text: str) -> str:
    """Require the canonical form of an address, so that ports can be compared by it."""
    try:
        is_address = values.host_ip(text) == text
    except values.BadValue:
        is_address = False
    return "" if is_address else f"{text[:60]!r} is not a valid host IP address"


_HOST_ADDRESS = Type(parse=values.host_ip, problem=_bad_host_ip)
_NUMBER = Type(
    parse=values.port,
    problem=lambda value: (
        "" if 1 <= value <= 65535 else f"invalid port {value}: must be between 1 and 65535"
    ),
    to_docker=lambda value: value or 0,
    from_docker=lambda value: dockervalues.number(value) or None,
)
_PROTOCOL = replace(
    choice(*Protocol), shape=Shape.TEXT, parse=protocol, from_docker=unless_empty(protocol)
)
_BALANCES = {each.value: each for each in Balance}
PORTS: Type = items(
    Port,
    (
        Option("published", _NUMBER, "published", "PublishedPort").by("published").for_all(),
        Option("target", _NUMBER, "target", "TargetPort").by("target").for_all(),
        Option("mode", choice(*PortMode), "mode", "PublishMode").by("mode").for_all(),
        Option("protocol", _PROTOCOL, "protocol", "Protocol").by("protocol").for_all(),
        Option("name", TEXT, "name", "Name").for_all(),
        Option("host_ip", Type(parse=values.host_ip, problem=_bad_host_ip), "host_ip")
        .by("host-ip")
        .for_all(),
        Option("app_protocol", TEXT, "app_protocol").by("app-protocol").for_all(),
        Option(
            "balance",
            Type(shape=Shape.CHOICE, choices=_BALANCES, write=lambda value: value.value),
            "x-balance",
        ).for_all(),
        Option("proxy_protocol", choice(*ProxyProtocol), "x-proxy-protocol.send")
        .by("proxy-protocol")
        .for_all(),
        Option("accepts_proxy_protocol", TRUTH, "x-proxy-protocol.accept")
        .by("accept-proxy-protocol")
        .for_all(),
    ),
    parse=short_ports,
    problem=_bad_port,
    write=lambda ports: list(map(_written_port, ports)),
    to_docker=lambda ports: [_shown(port) for port in ports],
)
EXPOSED = items(
    ExposedPort,
    (
        Option("target", _NUMBER, "target").for_all(),
        Option("protocol", _PROTOCOL, "protocol").for_all(),
    ),
    parse=exposed_ports,
    write=lambda ports: [exposed_text(port).removesuffix("/tcp") for port in ports],
)


def _shown(port: Port) -> dict[str, Any]:
    """Convert a port to Docker's format, omitting an unset name or number."""
    return {name: value for name, value in to_docker(port, PORTS.options).items() if value}


def port_text(port: Port) -> str:
    """Format a port as a `--publish` value, using the short syntax if possible."""
    parts = {option.field for option, _ in said(port, PORTS.options) if option.flag}
    if parts <= {"target", "published", "protocol"}:
        published = "" if port.published is None else f"{port.published}:"
        return f"{published}{port.target}/{port.protocol.value}"
    return parts_text(port, PORTS.options)


def exposed_text(port: ExposedPort) -> str:
    """Format an exposed port as an `--expose` value."""
    return f"{port.target}/{port.protocol.value}"
