"""Parses a service's `ports:` section, in both the short and the long syntax."""

from __future__ import annotations

from typing import Any

from skep.domain.base import replace
from skep.domain.options.option import Option
from skep.domain.options.ports import PORT_LIMIT, PORTS, parse_published, parse_short_ports
from skep.domain.spec.service import Port, PortMode
from skep.stackfile import keys
from skep.stackfile.reader import Cursor
from skep.stackfile.warnings import Impact

_HEADER = "x-proxy-protocol."
_HEADER_OPTIONS = tuple(option for option in PORTS.options if option.key.startswith(_HEADER))

PlacedPort = tuple[Port, Cursor]


def read_ports(cursor: Cursor) -> list[PlacedPort]:
    """Read the published ports, each with its position in the file."""
    ports: list[PlacedPort] = []
    for item in cursor.items():
        ports += [(port, item) for port in item.attempt_list(_read)]
        if len(ports) > PORT_LIMIT:
            raise item.error(f"too many ports: a service can publish at most {PORT_LIMIT}")
    # A port without an address includes IPv6, which Compose files may list separately.
    listed = {port for port, _ in ports}
    return [
        (port, item)
        for port, item in ports
        if port.host_ip != "::" or replace(port, host_ip="") not in listed
    ]


def _read(item: Cursor) -> list[Port]:
    if item.is_scalar:
        if item.text().count("/") > 1:
            item.warn(
                "only the first protocol is used; add a separate entry for each protocol",
                Impact.BROKEN,
            )
        return item.parse_with(parse_short_ports)
    error_count = item.source.problems.count
    fields = item.fields(keys.item_section("ports", PORTS))
    settings = fields.values(
        PORTS.options, {"published": lambda child: child.parse_with(parse_published)}
    )
    settings |= fields.read_settings("x-proxy-protocol", _header)
    if settings.get("mode") is PortMode.HOST and "x-balance" in fields:
        raise fields["x-balance"].error(
            "x-balance cannot be used with mode 'host', which sends all traffic to a single task; "
            "remove x-balance"
        )
    if error := item.source.problems.first_since(error_count):
        raise error
    published = settings.pop("published", ()) or [None]
    port: Port = item.build_struct(PORTS, settings)
    return [replace(port, published=number) for number in published]


def _header(cursor: Cursor) -> dict[str, Any]:
    """Read `x-proxy-protocol`: the header version to send to tasks, and whether clients send
    one.
    """
    if cursor.is_scalar:
        send_option: Option = _HEADER_OPTIONS[0]
        return {send_option.field: cursor.value(send_option.type)}
    section = keys.item_section("x-proxy-protocol", PORTS, _HEADER)
    return cursor.fields(section).values(_HEADER_OPTIONS, path=_HEADER)
