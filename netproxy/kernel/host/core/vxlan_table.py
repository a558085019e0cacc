"""The nftables table that accepts VXLAN packets for Skep's networks only from other nodes.

VXLAN has no authentication, and its socket listens on every IPv4 address. The rules match the VXLAN
IDs of this node's unencrypted networks, so that other users of the port are unaffected. They run in
the input hook, where fragments have been reassembled. The kernel does not deliver IPv6 packets to
these networks, because their devices have IPv4 addresses.

A task can forge a node's address. Its packets are therefore identified by their interface, and are
dropped on its own node, wherever they are addressed. Other containers and virtual machines on a
node would get its address by masquerading, so their packets to other nodes are dropped there too.
On a container engine's bridges, the source address must also pass a reverse path check.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from skep.domain.address import FIRST_VNI
from skep.netproxy.kernel.links.core.names import HOST_GATEWAY, HOST_INGRESS
from skep.netproxy.kernel.nft.core import writer
from skep.netproxy.kernel.nft.core.reader import Listing, key_of

REJECTED = "rejected"
TOKEN_BYTES = 8
_VNI = "@th,96,24"
# A challenge's token follows the UDP, VXLAN, Ethernet, IPv4 and ICMP headers.
_TOKEN_OFFSET = 8 + 8 + 14 + 20 + 8
_ECHO_REQUEST = 8
# Other interfaces may connect nodes with asymmetric routes, which fail a reverse path check.
_ENGINE_BRIDGES = ("docker*", "br-*", "podman*")

_BODY = f"""\
  counter {REJECTED} {{ }}
  set nodes {{ type ipv4_addr; }}
  set verified {{ type ipv4_addr . ipv4_addr; }}
  set responses {{ type mark . ipv4_addr; flags dynamic; size 1024; }}
  chain challenges {{ }}
  chain received {{ }}
  chain from_task {{ }}
  chain input {{ type filter hook input priority -10; }}
  chain forward {{ type filter hook forward priority -10; }}
"""


@dataclass(frozen=True, slots=True)
class VxlanFilter:
    """The contents of the table. If `is_open` is set, only packets from tasks are dropped."""

    port: int
    vnis: frozenset[int]
    addresses: frozenset[str]
    verified: frozenset[tuple[str, str]]
    """Ingress addresses with their verified source addresses, for the next netproxy process."""
    is_open: bool

    def rules(self) -> dict[str, list[str]]:
        """Return the rules of each chain except `challenges`."""
        port = f"udp dport {self.port}"
        from_task = [f'iifname "{name}" goto from_task' for name in (HOST_GATEWAY, HOST_INGRESS)]
        from_task += (
            f'iifname "{name}" fib saddr . iif oif missing goto from_task'
            for name in _ENGINE_BRIDGES
        )
        vnis = ", ".join(map(str, sorted(self.vnis)))
        reject = f"ip saddr != @nodes {_VNI} {{ {vnis} }} counter name {REJECTED} drop"
        guests = [] if self.is_open else ["ip saddr != @nodes ip daddr @nodes goto from_task"]
        return {
            "input": [f"{port} goto received"],
            "forward": [f"{port} {rule}" for rule in (*from_task, *guests)],
            "from_task": [f"{_VNI} >= {FIRST_VNI} drop"],
            "received": [
                *from_task,
                f"udp length {_TOKEN_OFFSET + TOKEN_BYTES} jump challenges",
                *([] if self.is_open else [reject]),
            ],
        }


def table_of(node: str) -> str:
    """Return the name of a node's table. `core.firewall` recognizes it as Skep's by its prefix."""
    return writer.table_name("skep_vxlan", node)


def change(table: str, current: VxlanFilter | None, desired: VxlanFilter) -> list[str]:
    """Return the commands that update the table. If `current` is None, the table is replaced."""
    lines = writer.new_table(table, _BODY) if current is None else []
    before, after = _elements(current), _elements(desired)
    for name, elements in after.items():
        lines += writer.delete_elements(table, name, sorted(before[name] - elements))
        lines += writer.add_elements(table, name, sorted(elements - before[name]))
    rules_before = {} if current is None else current.rules()
    for chain, rules in desired.rules().items():
        if rules != rules_before.get(chain):
            lines += _replace_rules(table, chain, rules)
    return lines


def matches(listing: Listing, desired: VxlanFilter) -> bool:
    """Return whether the table still has its addresses, and the expected number of rules."""
    counts = {chain: len(rules) for chain, rules in desired.rules().items()}
    return set(map(str, listing.elements.get("nodes", ()))) == desired.addresses and all(
        len(listing.rules.get(chain, ())) == count for chain, count in counts.items()
    )


def is_open(listing: Listing) -> bool:
    """Return whether the table is missing the rule that rejects unknown addresses."""
    rules = VxlanFilter(0, frozenset(), frozenset(), frozenset(), is_open=True).rules()
    return len(listing.rules.get("received", ())) <= len(rules["received"])


def challenge_lines(table: str, tokens: Sequence[bytes]) -> list[str]:
    """Return the commands that record the source of each token, replacing the previous round."""
    rules = (
        # The limit keeps one node from filling the set.
        f"@th,{8 * _TOKEN_OFFSET},{8 * TOKEN_BYTES} 0x{token.hex()} limit rate 1/minute burst 1 "
        f"packets meta mark set {index} add @responses {{ meta mark . ip saddr }} drop"
        for index, token in enumerate(tokens)
    )
    return [f"flush set ip {table} responses", *_replace_rules(table, "challenges", rules)]


def echo_request(token: bytes) -> bytes:
    """Return the ICMP message of a challenge."""
    total = (_ECHO_REQUEST << 8) + sum(struct.unpack(f"!{TOKEN_BYTES // 2}H", token))
    return struct.pack("!BxH4x", _ECHO_REQUEST, -total % 0xFFFF) + token


def read_pairs(listing: Listing, name: str) -> Mapping[str, str]:
    """Return the elements of `verified` or `responses`. Raises UnexpectedRuleset or ValueError."""
    return {str(key): str(value) for key, value in map(key_of, listing.elements.get(name, ()))}


def _elements(state: VxlanFilter | None) -> dict[str, frozenset[str]]:
    if state is None:
        return {"nodes": frozenset(), "verified": frozenset()}
    return {"nodes": state.addresses, "verified": frozenset(map(" . ".join, state.verified))}


def _replace_rules(table: str, chain: str, rules: Iterable[str]) -> list[str]:
    target = f"ip {table} {chain}"
    return [f"flush chain {target}", *(f"add rule {target} {rule}" for rule in rules)]
