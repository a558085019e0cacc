"""Leaves port 53 to a task that runs a DNS server.

A socket on 127.0.0.11:53 would keep the task from listening on all addresses. Skep's resolver
therefore listens on another port, and rules in the task's namespace translate it. The rules are
stateless, so they do not turn on connection tracking. If something else does, it sees only the real
port, because queries are rewritten before it and responses after it.
"""

from __future__ import annotations

from skep.netproxy.core.addressing import MOVED_DNS_PORT, TASK_DNS
from skep.netproxy.kernel.nft.adapters.nft import Nft
from skep.netproxy.linux.netns import run_inside

_ADDRESS, _PORT = TASK_DNS
_SCRIPT = f"""\
add table ip skepdns
flush table ip skepdns
table ip skepdns {{
  chain queries {{
    type filter hook output priority -310
    ip daddr {_ADDRESS} udp dport {_PORT} udp dport set {MOVED_DNS_PORT}
    ip daddr {_ADDRESS} tcp dport {_PORT} tcp dport set {MOVED_DNS_PORT}
  }}
  chain responses {{
    type filter hook input priority 310
    ip saddr {_ADDRESS} udp sport {MOVED_DNS_PORT} udp sport set {_PORT}
    ip saddr {_ADDRESS} tcp sport {MOVED_DNS_PORT} tcp sport set {_PORT}
  }}
}}
"""


def redirect_dns_port(namespace: str) -> None:
    """Write the rules in a namespace. Blocking and idempotent. Raises OSError or NftFailed."""
    run_inside(namespace, lambda: Nft().run(_SCRIPT))
