"""Tests for the netlink messages of the kernel's WireGuard, which this machine may not have."""

from __future__ import annotations

from typing import Any

from pyroute2.netlink.generic.wireguard import wgmsg

from skep.netproxy.kernel.wireguard.adapters.kernel import device_of, settings_of
from skep.netproxy.kernel.wireguard.core import Change, Device, TunnelPeer, encode_key

OWN_KEY, FIRST_KEY, SECOND_KEY = (bytes([number]) * 32 for number in (1, 2, 3))
PEER = TunnelPeer("10.255.0.3", "192.0.2.3")


def round_trip(*attrs: Any) -> Any:
    """Encode a message with these attributes and decode it again."""
    message = wgmsg()
    message["attrs"] = [("WGDEVICE_A_IFNAME", "x"), *attrs]
    message.encode()
    decoded = wgmsg(message.data)
    decoded.decode()
    return decoded


def peer(key: bytes, *attrs: Any) -> tuple[str, Any]:
    return "WGDEVICE_A_PEERS", [{"attrs": [("WGPEER_A_PUBLIC_KEY", encode_key(key)), *attrs]}]


def allowed(address: bytes, prefix_length: int = 32) -> tuple[str, Any]:
    settings = [
        ("WGALLOWEDIP_A_FAMILY", 2),
        ("WGALLOWEDIP_A_IPADDR", address),
        ("WGALLOWEDIP_A_CIDR_MASK", prefix_length),
    ]
    return "WGPEER_A_ALLOWEDIPS", [{"attrs": settings}]


def test_device_is_assembled_from_several_messages() -> None:
    endpoint = ("WGPEER_A_ENDPOINT", {"addr": "192.0.2.3", "port": 51820})
    messages = [
        round_trip(
            ("WGDEVICE_A_PRIVATE_KEY", encode_key(OWN_KEY)),
            ("WGDEVICE_A_LISTEN_PORT", 51820),
            peer(FIRST_KEY, endpoint, allowed(b"\x0a\xff\0\3")),
        ),
        round_trip(peer(SECOND_KEY)),
        round_trip(peer(SECOND_KEY, allowed(bytes(4), 0))),
    ]
    unexpected = TunnelPeer("0.0.0.0/0", "")
    assert device_of(messages) == Device(OWN_KEY, 51820, {FIRST_KEY: PEER, SECOND_KEY: unexpected})
    assert device_of([round_trip()]) == Device(bytes(32), 0)


def test_change_is_split_into_sequential_requests() -> None:
    assert list(settings_of(Change(OWN_KEY, 51820, (SECOND_KEY,), {FIRST_KEY: PEER}), 51820)) == [
        {"private_key": encode_key(OWN_KEY), "listen_port": 51820},
        {"peer": {"public_key": encode_key(SECOND_KEY), "remove": True}},
        {
            "peer": {
                "public_key": encode_key(FIRST_KEY),
                "endpoint_addr": "192.0.2.3",
                "endpoint_port": 51820,
                "replace_allowed_ips": True,
                "allowed_ips": ["10.255.0.3/32"],
            }
        },
    ]
