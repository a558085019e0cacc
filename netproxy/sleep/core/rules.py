"""The nftables table for scale to zero, in a task's network namespace.

The virtual IP of a sleeping service is not translated to any task. Its connections therefore reach
the `holding` chain, which runs after both kinds of translation. The table does not change when a
service falls asleep or wakes, so there is no moment at which neither rule applies.
"""

from __future__ import annotations

from collections.abc import Collection

from skep.netproxy.core.addressing import MOVED_DNS_PORT, TASK_DNS
from skep.netproxy.kernel.links.core.names import check_address

TABLE, OPENED = "skepsleep", "opened"
HOST = TASK_DNS[0]
PREFERRED_PORT = MOVED_DNS_PORT + 1
"""Outside the ephemeral range, which includes ports that applications listen on, such as 50051."""


def build_script(vips: Collection[str], port: int, *, count_connections: bool) -> str:
    """Return the transaction that writes the table. Raises Rejected for an invalid address.

    Args:
        vips: The virtual IPs on the task's networks of services that can sleep.
        port: The holder's port on `HOST`, or 0 if the task has never needed one. Its rule remains
            without `vips`, because the kernel would otherwise stop translating open connections.
        count_connections: Whether to count inbound connections. Health checks use the loopback
            interface, and are not counted.
    """
    table = f"ip {TABLE}"
    lines = [f"add table {table}", f"flush table {table}"]
    if port:
        lines += [
            f"add set {table} vips {{ type ipv4_addr; }}",
            f"flush set {table} vips",
            f"add chain {table} holding {{ type nat hook output priority -90; }}",
            f"add rule {table} holding ip daddr @vips meta l4proto 6 dnat to {HOST}:{port}",
        ]
    for vip in sorted(vips):
        check_address(vip, "virtual IP")
        lines.append(f"add element {table} vips {{ {vip} }}")
    if count_connections:
        is_new = 'tcp flags & (syn | ack) == syn iifname != "lo"'
        lines += [
            f"add counter {table} {OPENED}",
            f"add chain {table} counting {{ type filter hook input priority 0; }}",
            f"add rule {table} counting {is_new} counter name {OPENED}",
        ]
    return "\n".join(lines) + "\n"
