"""A router that hides a private network behind one public address."""

from __future__ import annotations

import itertools

from tests.support.netns import PORT_MTU, Host, Switch


class Nat(Host):
    """A router between the internet (eth0) and a private network (eth1).

    It drops unsolicited packets from the internet. `address` is its public address.
    """

    LAN = "192.168.1"

    def __init__(self, prefix: str, name: str, lan: Switch) -> None:
        super().__init__(prefix, name)
        self.lan = lan
        self._numbers = itertools.count(10)

    def start(self, *, is_random: bool) -> None:
        """Start routing. The router must be connected to the internet."""
        self.connect(self.lan, f"{self.LAN}.1/24", mtu=PORT_MTU)
        self.enable_forwarding()
        self.nft(
            f"""table ip router {{
                chain forwarded {{ type nat hook prerouting priority dstnat; }}
                chain outbound {{
                    type nat hook postrouting priority srcnat
                    oifname eth0 masquerade {"fully-random" * is_random}
                }}
                chain input {{ type filter hook input priority 0; iifname eth0 drop; }}
                chain forward {{
                    type filter hook forward priority 0
                    iifname eth0 ct state new ct status & dnat == 0 drop
                }}
            }}"""
        )

    def attach(self, host: Host, mtu: int = 1500) -> None:
        """Connect a host to the private network, with the next address."""
        address = f"{self.LAN}.{next(self._numbers)}/24"
        host.connect(self.lan, address, via=f"{self.LAN}.1", mtu=mtu)

    def forward(self, host: Host, match: str = "", port: int | None = None) -> None:
        """Forward packets from the internet to a host, optionally to another port.

        `match` is an nftables expression, such as "udp dport 51820". By default, all packets match.
        """
        target = host.address if port is None else f"{host.address}:{port}"
        self.nft(f"add rule ip router forwarded iifname eth0 {match} dnat to {target}")

    def change_address(self, address: str) -> None:
        """Replace the public address with another in the same /24, and forget all connections."""
        self.configure(
            "gateway=$(ip route show default | cut -d ' ' -f 3)\n"
            f"ip address delete {self.address}/24 dev eth0\n"
            f"ip address add {address}/24 dev eth0\n"
            'ip route replace default via "$gateway"'
        )
        self.address = address
