"""Applies the mesh options of `skep init` and `skep join` to this machine's addresses."""

from __future__ import annotations

from collections.abc import Sequence

from skep.discovery.layout import Addresses
from skep.domain import mesh
from skep.domain.address import is_public
from skep.domain.mesh import MeshLocation
from skep.errors import ErrorKind, OperationError, Rejected


def parse_location(public_addresses: Sequence[str], site: str) -> MeshLocation:
    """Parse --public-addr and --site. Raises OperationError if they are invalid."""
    try:
        location = MeshLocation(
            public_addresses=tuple(map(mesh.parse_public_address, public_addresses)), site=site
        )
        mesh.check_location(location)
    except Rejected as error:
        raise OperationError(str(error), ErrorKind.INVALID) from None
    return location


def with_location(
    addresses: Addresses, location: MeshLocation, *, has_advertise_flag: bool
) -> Addresses:
    """Add a location to resolved addresses.

    Without --advertise-addr, a manager advertises its public address, and binds its local address.
    """
    public = location.public_host(ipv6=":" in addresses.advertised)
    return addresses._replace(
        advertised=addresses.advertised if has_advertise_flag else public or addresses.advertised,
        public=location.public_addresses,
        site=location.site,
    )


def with_own_public_address(addresses: Addresses) -> Addresses:
    """Make a node of a mesh public if its own address is, unless it has a --public-addr."""
    if addresses.public or addresses.data != addresses.advertised or not is_public(addresses.data):
        return addresses
    try:
        return addresses._replace(public=(mesh.parse_public_address(addresses.data),))
    except Rejected:
        # The preflight checks report an unusable address.
        return addresses


def parse_choice(
    use_mesh: bool | None, no_mesh: bool, mtu: int | None, location: MeshLocation
) -> bool | None:
    """Return whether the flags of `skep init` select a mesh, or None if they leave it open.

    Raises:
        OperationError: The flags contradict each other.
    """
    is_selected = bool(use_mesh) or mtu is not None or location != MeshLocation()
    is_declined = no_mesh or use_mesh is False
    if is_selected and is_declined:
        raise OperationError(
            "--no-mesh cannot be used with --mesh, --mesh-mtu, --public-addr or --site",
            ErrorKind.INVALID,
        )
    return is_selected if is_selected or is_declined else None


def select_mtu(*, use_mesh: bool | None, address: str, mtu: int | None, restored_mtu: int) -> int:
    """Return the tunnel MTU of a new cluster, or 0 if the cluster is not a mesh.

    Args:
        use_mesh: The result of `parse_choice`. None selects a mesh if `address` is public.
        address: The node's address for traffic between tasks.
        mtu: The value of --mesh-mtu.
        restored_mtu: The setting of the cluster that is being restored. A mesh remains a mesh.

    Raises:
        OperationError: The MTU is invalid, or the user has declined a restored cluster's mesh.
    """
    if use_mesh is False and restored_mtu:
        raise OperationError(
            "the backup is of a mesh, which remains a mesh; omit --no-mesh", ErrorKind.INVALID
        )
    if mtu is None:
        is_mesh = is_public(address) if use_mesh is None else use_mesh
        return restored_mtu or (mesh.DEFAULT_MTU if is_mesh else 0)
    try:
        mesh.check_mtu(mtu)
    except Rejected as error:
        raise OperationError(str(error), ErrorKind.INVALID) from None
    return mtu


def format_join_flags(location: MeshLocation, mesh_mtu: int) -> tuple[str, ...]:
    """Return the arguments that give `skep join` a location on another machine.

    Raises:
        OperationError: The location is not empty, but the cluster is not a mesh.
    """
    flags = [word for text in location.public_addresses for word in ("--public-addr", text)]
    flags += ("--site", location.site) if location.site else ()
    if flags and not mesh_mtu:
        raise OperationError(
            "--public-addr and --site require a mesh, but this cluster was created without "
            "'skep init --mesh'",
            ErrorKind.REFUSED,
        )
    return tuple(flags)
