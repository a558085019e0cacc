"""Per-task view of the virtual IPs, limited to the task's networks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from skep.netproxy.core.stats import TrafficStats, VipStats

VipKey = tuple[int, str]
"""A network's VNI and a virtual IP on that network."""

Backends = Mapping[VipKey, tuple[str, ...]]
"""The backend addresses of each virtual IP. A VIP with no backends refuses connections."""

Networks = tuple[tuple[int, str], ...]
"""Networks as (VNI, subnet in CIDR notation). The subnets of one task never overlap."""


@dataclass(frozen=True, slots=True)
class TaskScope:
    """A task's network namespace: its path, its cookie and its networks."""

    path: str
    cookie: int
    networks: Networks

    @property
    def vnis(self) -> frozenset[int]:
        """The VNIs of the task's networks."""
        return frozenset(number for number, _ in self.networks)

    def vips(self, backends: Backends) -> dict[str, tuple[str, ...]]:
        """Return the virtual IPs on the task's networks, with their backends."""
        vnis = self.vnis
        return {vip: addresses for (vni, vip), addresses in backends.items() if vni in vnis}


@dataclass(frozen=True, slots=True)
class VipCounters:
    """Virtual IP counters. The available counters depend on the mode.

    `strays` is the number of untranslated packets dropped in task namespaces.
    """

    connects: Mapping[VipKey, VipStats] = field(default_factory=dict)
    traffic: Mapping[VipKey, TrafficStats] = field(default_factory=dict)
    strays: int = 0


def differences(desired: Backends, observed: Backends, prefix: str = "") -> list[str]:
    """Describe how the observed virtual IPs differ from the desired ones."""
    problems = [
        f"{prefix}unexpected virtual IP {vip} in the kernel"
        for _, vip in observed.keys() - desired.keys()
    ]
    for key, expected in desired.items():
        vip, actual = key[1], observed.get(key)
        if actual is None:
            problems.append(f"{prefix}virtual IP {vip} is missing from the kernel")
        elif set(actual) != set(expected):
            problems.append(
                f"{prefix}virtual IP {vip} forwards to {', '.join(actual) or 'nothing'} instead of "
                f"{', '.join(expected) or 'nothing'}"
            )
    return sorted(problems)
