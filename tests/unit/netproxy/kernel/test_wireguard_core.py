"""Settings of a WireGuard device, as requests and as answers."""

from __future__ import annotations

import pytest

from skep.errors import Retryable
from skep.netproxy.core.snapshot import check_encryption
from skep.netproxy.kernel.wireguard.adapters.device import Encryption
from skep.netproxy.kernel.wireguard.adapters.kernel import KernelDriver
from skep.netproxy.kernel.wireguard.core import (
    Change,
    Device,
    TunnelPeer,
    change,
    clamped,
    differences,
    parse_device,
    parse_key,
    public_key,
    request_of,
    text_of,
)
from tests.unit.netproxy.kernel.test_plan_core import APP, INGRESS, NETWORKS, SECRET

OWN, ONE, OTHER = (bytes([number]) * 32 for number in (1, 2, 3))
FIRST, SECOND = TunnelPeer("10.255.0.3", "192.0.2.3"), TunnelPeer("10.255.0.4", "192.0.2.4")
WANTED = Device(OWN, 51820, {ONE: FIRST, OTHER: SECOND})

SAID = f"""\
private_key={OWN.hex()}
listen_port=51820
public_key={ONE.hex()}
preshared_key={"0" * 64}
endpoint=192.0.2.3:51820
last_handshake_time_sec=1
tx_bytes=7
rx_bytes=7
persistent_keepalive_interval=0
allowed_ip=10.255.0.3/32
protocol_version=1
public_key={OTHER.hex()}
endpoint=192.0.2.4:51820
allowed_ip=10.255.0.4/32
"""


@pytest.mark.parametrize(
    "holder",
    [WANTED, Change(OWN), Encryption(KernelDriver(), OWN)],
    ids=("device", "change", "encryption"),
)
def test_a_private_key_is_in_no_text(holder: object) -> None:
    for text in (repr(holder), str(holder)):
        assert repr(OWN) not in text
        assert "private_key" not in text


def test_a_device_as_it_is_described() -> None:
    assert parse_device(SAID) == WANTED
    assert parse_device("") == Device(bytes(32), 0)
    strange = parse_device(SAID + "allowed_ip=0.0.0.0/0\n")
    assert strange.peers[OTHER].address == "10.255.0.4 0.0.0.0/0"
    assert change(WANTED, strange).peers == {OTHER: SECOND}


def test_a_new_device_gets_all_settings() -> None:
    step = change(WANTED, Device(bytes(32), 0))
    assert request_of(step, 51820) == (
        f"set=1\nprivate_key={OWN.hex()}\nlisten_port=51820\n"
        f"public_key={ONE.hex()}\nendpoint=192.0.2.3:51820\n"
        "replace_allowed_ips=true\nallowed_ip=10.255.0.3/32\n"
        f"public_key={OTHER.hex()}\nendpoint=192.0.2.4:51820\n"
        "replace_allowed_ips=true\nallowed_ip=10.255.0.4/32\n\n"
    )


def test_a_device_gets_only_differences() -> None:
    assert change(WANTED, WANTED) == Change()
    found = Device(OWN, 51820, {ONE: TunnelPeer("10.255.0.3", "192.0.2.9"), OWN: SECOND})
    step = change(WANTED, found)
    assert step == Change(removed=(OWN,), peers={ONE: FIRST, OTHER: SECOND})
    assert request_of(step, 51820).startswith(f"set=1\npublic_key={OWN.hex()}\nremove=true\n")


def test_differences_are_explained() -> None:
    assert list(differences(WANTED, WANTED)) == []
    # WireGuard itself updates a peer's endpoint.
    moved = Device(OWN, 51820, {**WANTED.peers, ONE: TunnelPeer("10.255.0.3", "198.51.100.7")})
    assert list(differences(WANTED, moved)) == []
    found = Device(ONE, 7, {OWN: FIRST, ONE: TunnelPeer("10.255.0.9", "192.0.2.3")})
    assert list(differences(WANTED, found)) == [
        "WireGuard: the private key does not match this node's key",
        "WireGuard: listening on port 7 instead of 51820",
        f"WireGuard: peer {text_of(OWN)} does not belong to any node",
        "WireGuard: peer 192.0.2.3 is missing or has the wrong address",
        "WireGuard: peer 192.0.2.4 is missing or has the wrong address",
    ]


def test_a_task_on_an_encrypted_network_waits_for_a_node_that_can() -> None:
    check_encryption([NETWORKS[APP], NETWORKS[INGRESS]], "no WireGuard")
    with pytest.raises(Retryable, match=r"network secret is encrypted, .* can't: no WireGuard"):
        check_encryption([NETWORKS[APP], SECRET], "no WireGuard")


# -------------------------------------------------------------------------------------- keys

# The test vectors of RFC 7748, section 6.1.
PRIVATE = bytes.fromhex("5dab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e0eb")
PUBLIC = "de9edb7d7b7dc1b4d35b61c2ece435373f8343c85b78674dadfc7e146f882b4f"


def test_a_private_key_has_one_public_key() -> None:
    assert public_key(PRIVATE).hex() == PUBLIC
    assert public_key(clamped(PRIVATE)).hex() == PUBLIC


def test_a_private_key_is_clamped_as_a_device_reports_it() -> None:
    assert clamped(b"\xff" * 32) == b"\xf8" + b"\xff" * 30 + b"\x7f"
    assert clamped(bytes(32)) == bytes(31) + b"\x40"
    assert clamped(clamped(PRIVATE)) == clamped(PRIVATE)


@pytest.mark.parametrize(
    "text", ["", "abc", "?" * 44, text_of(b"short"), text_of(bytes(33)), "\N{SNOWMAN}"]
)
def test_what_is_no_key(text: str) -> None:
    assert parse_key(text) is None


def test_keys_are_written_in_base64() -> None:
    assert len(text_of(PRIVATE)) == 44
    assert parse_key(text_of(PRIVATE)) == PRIVATE
