"""Checks a repeated `skep init` or `skep join`, which only resumes the earlier command."""

from __future__ import annotations

from skep.discovery import layout
from skep.discovery.layout import AGENT, NETPROXY, Layout
from skep.domain.address import WIREGUARD_PORT
from skep.domain.mesh import MeshLocation
from skep.errors import ErrorKind, OperationError


def check_settings(
    paths: Layout,
    location: MeshLocation,
    use_mesh: bool | None = None,
    wireguard_port: int | None = None,
) -> None:
    """Raise OperationError if a network option differs from the node's configuration."""
    netproxy = layout.read(paths.config_file(NETPROXY)) or {}
    current = (layout.read(paths.config_file(AGENT)) or {}).get("mesh_location", {})
    if use_mesh and not netproxy.get("mesh-mtu"):
        raise OperationError(
            "this machine already manages a cluster without a mesh, and an existing cluster cannot "
            "be switched to one; back it up with its volumes to storage outside the cluster, run "
            "'skep leave --force' on every node, which deletes Skep's data there, and then 'skep "
            "init --mesh --restore BACKUP'",
            ErrorKind.REFUSED,
        )
    if use_mesh is False and netproxy.get("mesh-mtu"):
        raise OperationError(
            "this machine already manages a mesh; omit --no-mesh, or start over with 'skep leave "
            "--force', which deletes Skep's data",
            ErrorKind.REFUSED,
        )
    for flag, requested, configured in (
        ("--wireguard-port", wireguard_port, netproxy.get("wireguard-port", WIREGUARD_PORT)),
        ("--public-addr", list(location.public_addresses), current.get("public_addresses")),
        ("--site", location.site, current.get("site")),
    ):
        if requested and requested != configured:
            raise OperationError(
                f"this machine is already a node, and was set up with a different {flag}; to "
                "change it, run 'skep leave' first",
                ErrorKind.REFUSED,
            )


def check_mesh_mtu(requested: int, current: int) -> None:
    """Raise OperationError if --mesh-mtu differs from the cluster's current setting."""
    if requested != current:
        raise OperationError(
            f"the cluster already exists, and its mesh has an MTU of {current}; to change it, run "
            f"'skep cluster update --mesh-mtu {requested}'",
            ErrorKind.REFUSED,
        )
