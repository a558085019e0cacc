"""Tests for WireGuard device settings, as configuration requests and responses."""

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
    clamp,
    differences,
    encode_key,
    parse_device,
    parse_key,
    public_key,
    request_of,
)
from tests.unit.netproxy.kernel.snapshots import APP, INGRESS, NETWORKS, SECRET

OWN_KEY, FIRST_KEY, SECOND_KEY = (bytes([number]) * 32 for number in (1, 2, 3))
FIRST, SECOND = TunnelPeer("10.255.0.3", "192.0.2.3"), TunnelPeer("10.255.0.4", "192.0.2.4")
DESIRED = Device(OWN_KEY, 51820, {FIRST_KEY: FIRST, SECOND_KEY: SECOND})

RESPONSE = f"""\
private_key={OWN_KEY.hex()}
listen_port=51820
public_key={FIRST_KEY.hex()}
preshared_key={"0" * 64}
endpoint=192.0.2.3:51820
last_handshake_time_sec=1
tx_bytes=7
rx_bytes=7
persistent_keepalive_interval=0
allowed_ip=10.255.0.3/32
protocol_version=1
public_key={SECOND_KEY.hex()}
endpoint=192.0.2.4:51820
allowed_ip=10.255.0.4/32
"""


@pytest.mark.parametrize(
    "holder",
    [DESIRED, Change(OWN_KEY), Encryption(KernelDriver(), OWN_KEY)],
    ids=("device", "change", "encryption"),
)
def test_private_key_is_not_in_repr_or_str(holder: object) -> None:
    for text in (repr(holder), str(holder)):
        assert repr(OWN_KEY) not in text
        assert "private_key" not in text


def test_device_description_is_parsed() -> None:
    assert parse_device(RESPONSE) == DESIRED
    assert parse_device("") == Device(bytes(32), 0)
    unexpected = parse_device(RESPONSE + "allowed_ip=0.0.0.0/0\n")
    assert unexpected.peers[SECOND_KEY].address == "10.255.0.4 0.0.0.0/0"
    assert change(DESIRED, unexpected).peers == {SECOND_KEY: SECOND}


def test_new_device_gets_all_settings() -> None:
    step = change(DESIRED, Device(bytes(32), 0))
    assert request_of(step, 51820) == (
        f"set=1\nprivate_key={OWN_KEY.hex()}\nlisten_port=51820\n"
        f"public_key={FIRST_KEY.hex()}\nendpoint=192.0.2.3:51820\n"
        "replace_allowed_ips=true\nallowed_ip=10.255.0.3/32\n"
        f"public_key={SECOND_KEY.hex()}\nendpoint=192.0.2.4:51820\n"
        "replace_allowed_ips=true\nallowed_ip=10.255.0.4/32\n\n"
    )


def test_existing_device_gets_only_differences() -> None:
    assert change(DESIRED, DESIRED) == Change()
    observed = Device(
        OWN_KEY, 51820, {FIRST_KEY: TunnelPeer("10.255.0.3", "192.0.2.9"), OWN_KEY: SECOND}
    )
    step = change(DESIRED, observed)
    assert step == Change(removed=(OWN_KEY,), peers={FIRST_KEY: FIRST, SECOND_KEY: SECOND})
    assert request_of(step, 51820).startswith(f"set=1\npublic_key={OWN_KEY.hex()}\nremove=true\n")


def test_differences_are_explained() -> None:
    assert list(differences(DESIRED, DESIRED)) == []
    # WireGuard itself updates a peer's endpoint.
    moved = Device(
        OWN_KEY, 51820, {**DESIRED.peers, FIRST_KEY: TunnelPeer("10.255.0.3", "198.51.100.7")}
    )
    assert list(differences(DESIRED, moved)) == []
    observed = Device(
        FIRST_KEY, 7, {OWN_KEY: FIRST, FIRST_KEY: TunnelPeer("10.255.0.9", "192.0.2.3")}
    )
    assert list(differences(DESIRED, observed)) == [
        "WireGuard: the private key does not match this node's key",
        "WireGuard: listening on port 7 instead of 51820",
        f"WireGuard: peer {encode_key(OWN_KEY)} does not belong to any node",
        "WireGuard: peer 192.0.2.3 is missing or has the wrong address",
        "WireGuard: peer 192.0.2.4 is missing or has the wrong address",
    ]


def test_task_on_encrypted_network_waits_for_encryption_support() -> None:
    check_encryption([NETWORKS[APP], NETWORKS[INGRESS]], "no WireGuard")
    with pytest.raises(
        Retryable, match=r"network secret is encrypted, .* support encryption: no WireGuard"
    ):
        check_encryption([NETWORKS[APP], SECRET], "no WireGuard")


# -------------------------------------------------------------------------------------- keys

# The test vectors of RFC 7748, section 6.1.
PRIVATE = bytes.fromhex("5dab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e0eb")
PUBLIC = "de9edb7d7b7dc1b4d35b61c2ece435373f8343c85b78674dadfc7e146f882b4f"


def test_public_key_matches_rfc_test_vector() -> None:
    assert public_key(PRIVATE).hex() == PUBLIC
    assert public_key(clamp(PRIVATE)).hex() == PUBLIC


def test_private_key_is_clamped_as_devices_report_it() -> None:
    assert clamp(b"\xff" * 32) == b"\xf8" + b"\xff" * 30 + b"\x7f"
    assert clamp(bytes(32)) == bytes(31) + b"\x40"
    assert clamp(clamp(PRIVATE)) == clamp(PRIVATE)


@pytest.mark.parametrize(
    "text", ["", "abc", "?" * 44, encode_key(b"short"), encode_key(bytes(33)), "\N{SNOWMAN}"]
)
def test_invalid_key_is_not_parsed(text: str) -> None:
    assert parse_key(text) is None


def test_keys_are_written_in_base64() -> None:
    assert len(encode_key(PRIVATE)) == 44
    assert parse_key(encode_key(PRIVATE)) == PRIVATE
