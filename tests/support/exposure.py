"""Finds the ports that are open on test machines, and the ports that the checklist lists."""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Iterable

Port = tuple[int, str]
"""A number, and "tcp" or "udp"."""

ALL_PORTS = tuple((number, kind) for kind in ("tcp", "udp") for number in range(1, 65536))
# The kernel responds within microseconds, so only ports that are silent wait this long.
SILENT_S = 2.0
# Without this command, a machine reports only a few closed UDP ports per second.
LIFT_ICMP_LIMITS = "sysctl -qw net.ipv4.icmp_ratemask=0 net.ipv6.icmp.ratemask=0"


def scan(address: str, ports: Iterable[Port] = ALL_PORTS) -> set[Port]:
    """Return the ports that are open at an address, as seen from the calling thread's namespace.

    A TCP port is open if it accepts a connection. A UDP port is open unless the machine reports
    that it is closed, because servers such as WireGuard never respond to strangers.
    """
    family = socket.AF_INET6 if ":" in address else socket.AF_INET

    def is_open(port: Port) -> bool:
        number, is_udp = port[0], port[1] == "udp"
        with socket.socket(family, socket.SOCK_DGRAM if is_udp else socket.SOCK_STREAM) as sock:
            sock.settimeout(SILENT_S)
            try:
                sock.connect((address, number))
                if is_udp:
                    sock.send(b"probe\n")
                    sock.recv(1)
            except ConnectionRefusedError:
                return False
            except TimeoutError:
                return is_udp
        return True

    return set(filter(is_open, ports))


def parse_ports(text: str) -> set[Port]:
    """Return the ports in a text such as "80,8000-8009/tcp 53/udp (shop_web)"."""
    ports: set[Port] = set()
    for spans, kind in re.findall(r"(\d[\d,-]*)/(tcp|udp)", text):
        for span in spans.split(","):
            first, _, last = span.partition("-")
            ports.update((number, kind) for number in range(int(first), int(last or first) + 1))
    return ports


def parse_checklist(status: str) -> dict[str, dict[str, str]]:
    """Return the items in the output of `skep cluster status --format json`, by topic."""
    items = json.JSONDecoder().raw_decode(status)[0]["checklist"]
    return {item["topic"]: item for item in items}
