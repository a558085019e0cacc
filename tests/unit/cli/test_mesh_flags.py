"""Tests for how the mesh's flags become a machine's configuration."""

from __future__ import annotations

import pytest

from skep.discovery import layout
from skep.discovery.layout import Addresses, Layout, NodeSettings
from skep.domain.base import NodeId, replace
from skep.domain.mesh import MeshLocation
from skep.domain.messages.endpoints import NodeEntry
from skep.errors import OperationError
from skep.machine import mesh
from skep.machine.remote.cloudinit import user_data

LOCATION = mesh.parse_location(["203.0.113.7:4500", "2001:db8::7"], "home")


def test_manager_advertises_its_public_address_and_binds_its_private_address() -> None:
    local = Addresses("10.0.0.4", "10.0.0.4", "10.0.0.4")
    addresses = mesh.with_location(local, LOCATION, has_advertise_flag=False)
    settings = NodeSettings("m1", "m1", "c", addresses, (), "kernel", mesh_mtu=1360)
    config = layout.manager_config(Layout(), settings, 1, {})
    assert config["control"] == "203.0.113.7:7410"
    assert config["also_listen"] == ("203.0.113.7", "2001:db8::7")
    assert layout.local_control_address(config) == "10.0.0.4:7410"


@pytest.mark.parametrize(
    ("listening", "others"),
    [
        ("203.0.113.7", ("2001:db8::7",)),
        ("0.0.0.0", ("2001:db8::7",)),
        ("2001:db8::7", ("0.0.0.0",)),
        ("::", ()),
    ],
)
def test_manager_binds_no_address_twice(listening: str, others: tuple[str, ...]) -> None:
    addresses = Addresses("203.0.113.7", listening, listening, LOCATION.public_addresses)
    assert addresses.also_listening == others


def test_private_address_does_not_identify_a_node_of_a_mesh() -> None:
    entry = NodeEntry(node_id=NodeId("w1"), address="192.168.1.10", ingress_address="10.255.0.3")
    assert entry.unique_addresses == ("192.168.1.10", "10.255.0.3")
    assert replace(entry, mesh=MeshLocation()).unique_addresses == ("10.255.0.3",)


def test_cloud_init_passes_the_location_to_join() -> None:
    flags = mesh.format_join_flags(LOCATION, 1360)
    command = (
        "skep join - \"$manager\" --public-addr 203.0.113.7:4500 --public-addr '[2001:db8::7]' "
        "--site home <"
    )
    assert command in user_data("token", ("203.0.113.1:7410",), None, flags)
    with pytest.raises(OperationError, match="require a mesh"):
        mesh.format_join_flags(LOCATION, 0)


@pytest.mark.parametrize(
    ("use_mesh", "address", "mtu", "restored_mtu", "expected"),
    [
        (None, "10.0.0.4", None, 0, 0),
        (None, "203.0.113.7", None, 0, 1360),
        (None, "2001:db8::7", None, 0, 1360),
        (False, "203.0.113.7", None, 0, 0),
        (True, "10.0.0.4", None, 0, 1360),
        (None, "10.0.0.4", None, 1280, 1280),
        (True, "10.0.0.4", 1408, 1280, 1408),
    ],
)
def test_mtu_comes_from_the_flags_the_backup_or_the_address(
    use_mesh: bool | None, address: str, mtu: int | None, restored_mtu: int, expected: int
) -> None:
    actual = mesh.select_mtu(use_mesh=use_mesh, address=address, mtu=mtu, restored_mtu=restored_mtu)
    assert actual == expected


def test_invalid_choices_are_rejected() -> None:
    with pytest.raises(OperationError, match="multiple of 16"):
        mesh.select_mtu(use_mesh=True, address="10.0.0.4", mtu=1420, restored_mtu=0)
    with pytest.raises(OperationError, match="remains a mesh"):
        mesh.select_mtu(use_mesh=False, address="10.0.0.4", mtu=None, restored_mtu=1280)
    with pytest.raises(OperationError, match="--no-mesh cannot be used"):
        mesh.parse_choice(None, True, None, LOCATION)


def test_options_of_a_mesh_select_it() -> None:
    assert mesh.parse_choice(None, False, None, MeshLocation()) is None
    assert mesh.parse_choice(None, False, None, LOCATION) is True
    assert mesh.parse_choice(None, False, 1280, MeshLocation()) is True
    assert mesh.parse_choice(None, True, None, MeshLocation()) is False
    assert mesh.parse_choice(False, False, None, MeshLocation()) is False


@pytest.mark.parametrize(
    ("address", "public"),
    [("203.0.113.7", ("203.0.113.7",)), ("2001:db8::7", ("[2001:db8::7]",)), ("10.0.0.4", ())],
)
def test_node_with_a_public_address_is_public(address: str, public: tuple[str, ...]) -> None:
    assert mesh.with_own_public_address(Addresses(address, address, address)).public == public
