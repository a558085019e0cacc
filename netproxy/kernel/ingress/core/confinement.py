"""The rules that limit where a node delivers packets from tasks and from the ingress network.

Host firewalls accept everything from Skep's interfaces, ahead of a container engine's isolation
rules. A drop in Skep's own table is final, so these rules hold with every firewall and engine.

An engine's bridge can have any name, and can appear at any time. Every bridge is therefore closed
unless it is known to be an uplink.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from skep.netproxy.kernel.links.core.names import HOST_GATEWAY
from skep.netproxy.kernel.links.core.observed import LinkRecord

UNSOLICITED = "ct state invalid,new,untracked"
"""Matches packets that do not belong to an accepted connection."""
CLOSED_BRIDGE = 'meta oifkind "bridge" oifname != @uplinks drop'
"""Drops a forwarded packet that is bound for an engine's bridge. Requires the set `uplinks`."""
# The number of rules in the regular chains of `chains_of`.
RULE_COUNTS = {"from_ingress": 2, "from_task": 3}

_ENGINE_NAME = re.compile(r"docker.*|br-[0-9a-f]{12}|(cni-)?podman.*")
# Other names would need quoting, which nftables does not support.
_PLAIN_NAME = re.compile(r"[A-Za-z0-9_.@+-]+")


def chains_of(interface: str) -> str:
    """Return the chains and the set. The forward chain must send tasks' packets to `from_task`.

    `interface` is the node's link to the ingress network. Other nodes, and tasks without external
    access, may address only that network. This is checked before any address is translated.
    Segments of forgotten connections pass, so that the forward chain can reset them. Ports that a
    container publishes on the loopback address are out of reach for everyone.
    """
    return f"""\
  set uplinks {{
    type ifname
  }}
  chain admitting {{
    type filter hook prerouting priority -150
    ip daddr 127.0.0.0/8 iifname {{ "{interface}", "{HOST_GATEWAY}" }} drop
    {UNSOLICITED} iifname "{interface}" goto from_ingress
  }}
  chain from_ingress {{
    ct state new tcp flags & syn == 0 accept
    ip saddr != @gateways ip daddr != @overlays drop
  }}
  chain from_task {{
    ct status dnat accept
    oifname {{ "{interface}", "{HOST_GATEWAY}" }} drop
    {CLOSED_BRIDGE}
  }}
"""


def find_uplinks(links: Sequence[LinkRecord], routed: Collection[str]) -> frozenset[str]:
    """Return the names of the bridges that lead to other machines, including virtual ones.

    Such a bridge has a port that is not a veth, or is among `routed`, the interfaces that have a
    default route. A bridge that is named like an engine's is never an uplink.
    """
    wired = {link.master for link in links if link.kind != "veth"}
    return frozenset(
        link.name
        for link in links
        if link.kind == "bridge"
        and (link.index in wired or link.name in routed)
        and _PLAIN_NAME.fullmatch(link.name)
        and not _ENGINE_NAME.fullmatch(link.name)
    )
