"""Outbound NAT for a local cluster that uses the kernel data plane.

The host masquerades its nodes' traffic, as Docker does for containers. Docker's firewall drops
other forwarded traffic unless the DOCKER-USER chain accepts it. As on an installed node, the
bridges of container engines stay closed, except for the ports that their containers publish.
"""

from __future__ import annotations

import contextlib
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

from skep.errors import Rejected, Retryable
from skep.netproxy.kernel.ingress.adapters.uplinks import read_uplinks
from skep.netproxy.kernel.ingress.core.confinement import CLOSED_BRIDGE, UNSOLICITED
from skep.netproxy.kernel.nft.adapters.nft import Nft
from skep.netproxy.kernel.nft.core.writer import add_elements

IP_FORWARD = Path("/proc/sys/net/ipv4/ip_forward")
_DOCKER_USER_CHAIN = "DOCKER-USER"


def enable(interface: str, subnet: str, warn: Callable[[str], None]) -> None:
    """Enable forwarding and masquerading for a subnet. This is idempotent.

    Failures are only warnings, because the cluster is still useful without outbound access.
    """
    try:
        _add_nat_table(interface, subnet)
        if IP_FORWARD.read_text().strip() == "0":
            IP_FORWARD.write_text("1")
        for rule in _accept_rules(interface):
            if not _iptables("--check", rule):
                _iptables("--insert", rule)
        problems = [
            f"the firewall (chain {drop.chain} of table {drop.family} {drop.table}) drops "
            f"forwarded traffic; allow outbound and return traffic for {interface}"
            for drop in Nft().forward_drops(interface)
        ]
    except (Rejected, Retryable, OSError) as error:
        problems = [str(error)]
    for problem in problems:
        warn(f"tasks cannot connect to other machines: {problem}")


def disable(interface: str) -> None:
    """Remove the masquerading and firewall rules. This is idempotent.

    IP forwarding stays enabled, because other software may depend on it.
    """
    with contextlib.suppress(Rejected, Retryable):
        Nft().delete(interface)
    for rule in _accept_rules(interface):
        _iptables("--delete", rule)


def _add_nat_table(interface: str, subnet: str) -> None:
    rule = f'ip saddr {subnet} oifname != "{interface}" masquerade'
    uplinks = (f'"{name}"' for name in sorted(read_uplinks()))
    Nft().run(
        f"table ip {interface}\n"
        f"delete table ip {interface}\n"
        f"table ip {interface} {{\n"
        f"  chain leave {{ type nat hook postrouting priority 100; {rule}; }}\n"
        "  set uplinks { type ifname; }\n"
        f"  chain from_node {{ ct status dnat accept; {CLOSED_BRIDGE}; }}\n"
        "  chain forward {\n"
        "    type filter hook forward priority 0\n"
        f'    {UNSOLICITED} iifname "{interface}" goto from_node\n'
        "  }\n"
        "}\n" + "".join(add_elements(interface, "uplinks", uplinks)) + "\n"
    )


def _accept_rules(interface: str) -> tuple[tuple[str, ...], ...]:
    replies = ("--match", "conntrack", "--ctstate", "RELATED,ESTABLISHED")
    return (
        ("--in-interface", interface, "--jump", "ACCEPT"),
        ("--out-interface", interface, *replies, "--jump", "ACCEPT"),
    )


def _iptables(action: str, rule: tuple[str, ...]) -> bool:
    """Apply an action to a rule in the DOCKER-USER chain, and return whether it succeeded."""
    program = shutil.which("iptables")
    if program is None:
        return False
    command = (program, "--wait", action, _DOCKER_USER_CHAIN, *rule)
    return subprocess.run(command, capture_output=True, check=False).returncode == 0
