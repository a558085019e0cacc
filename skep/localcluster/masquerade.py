"""Connects a local cluster in the kernel plane to other machines: this machine forwards its nodes'
traffic with its own address, as Docker does for containers.

Docker's firewall drops other forwarded traffic unless its chain for users accepts it.
"""

from __future__ import annotations

import contextlib
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

from skep.errors import Rejected, Retryable
from skep.netproxy.kernel.nft.adapters.nft import Nft

FORWARDS = Path("/proc/sys/net/ipv4/ip_forward")
_DOCKERS_CHAIN = "DOCKER-USER"


def begin(interface: str, subnet: str, warn: Callable[[str], None]) -> None:
    """Forward and translate the traffic of this subnet; idempotent. Failures are only warnings,
    since the cluster is useful without it."""
    try:
        _translate(interface, subnet)
        if FORWARDS.read_text().strip() == "0":
            FORWARDS.write_text("1")
        for rule in _passing(interface):
            if not _iptables("--check", rule):
                _iptables("--insert", rule)
        why = [
            f"its firewall (chain {drop.chain} of table {drop.family} {drop.table}) drops what is "
            f"forwarded; let pass what enters by {interface}, and the answers"
            for drop in Nft().forward_drops(interface)
        ]
    except (Rejected, Retryable, OSError) as error:
        why = [str(error)]
    for each in why:
        warn(f"tasks reach nothing outside this machine: {each}")


def end(interface: str) -> None:
    """Undo that; idempotent. Forwarding stays enabled, since others may need it."""
    with contextlib.suppress(Rejected, Retryable):
        Nft().delete(interface)
    for rule in _passing(interface):
        _iptables("--delete", rule)


def _translate(interface: str, subnet: str) -> None:
    leaving = f'ip saddr {subnet} oifname != "{interface}" masquerade'
    Nft().run(
        f"table ip {interface}\n"
        f"delete table ip {interface}\n"
        f"table ip {interface} {{\n"
        f"  chain leave {{ type nat hook postrouting priority 100; {leaving}; }}\n"
        "}\n"
    )


def _passing(interface: str) -> tuple[tuple[str, ...], ...]:
    answers = ("--match", "conntrack", "--ctstate", "RELATED,ESTABLISHED")
    return (
        ("--in-interface", interface, "--jump", "ACCEPT"),
        ("--out-interface", interface, *answers, "--jump", "ACCEPT"),
    )


def _iptables(action: str, rule: tuple[str, ...]) -> bool:
    """Run an action on a rule of Docker's chain; returns whether it succeeded."""
    program = shutil.which("iptables")
    if program is None:
        return False
    command = (program, "--wait", action, _DOCKERS_CHAIN, *rule)
    return subprocess.run(command, capture_output=True, check=False).returncode == 0
