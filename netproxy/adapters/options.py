"""Command-line and configuration file options for netproxy."""

from __future__ import annotations

import argparse
import os
import resource
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from skep.domain.address import VXLAN_PORT, WIREGUARD_PORT, is_loopback, parse_address, parse_host
from skep.domain.host_networks import DEFAULT_EGRESS_SUBNET
from skep.domain.mesh import check_mtu
from skep.errors import Rejected

if TYPE_CHECKING:
    from skep.netproxy.kernel.links.adapters.node_config import NodeConfig


PLANES = ("relay", "kernel")
# File descriptors reserved for listeners, disk, gRPC and metrics.
OTHER_FILES = 1024
CONNECTION_LIMIT = 20_000


class Options(msgspec.Struct, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """Netproxy options, as stored in the `--config` JSON file.

    Keys have the same names as the flags. Flags take precedence.
    """

    name: str = ""
    node_id: str = ""
    cluster_id: str = ""
    address: str = ""
    attach: str = ""
    managers: tuple[str, ...] = ()
    state_dir: str = ""
    metrics: str = ""
    plane: str = "relay"
    vip: str = "auto"
    ports: str = "auto"
    vxlan_port: int = VXLAN_PORT
    wireguard_port: int = WIREGUARD_PORT
    mesh_mtu: int = 0
    egress_subnet: str = DEFAULT_EGRESS_SUBNET
    identity: str = ""
    loop: str = "uvloop"
    relay_workers: int = 0
    vip_traffic: bool = False
    clean: bool = False
    dry_run: bool = False
    force: bool = False

    @property
    def loopback(self) -> tuple[int, int]:
        """The loopback address block (B) and node number (k) for the relay data plane.

        This node's virtual IPs are in 127.(B+k).0.0/16.
        """
        _, block, _, number = parse_host(self.address).split(".")
        return int(block), int(number)


def parse_options(arguments: list[str]) -> Options:
    """Parse the command line and merge it with the `--config` file.

    Raises:
        Rejected: An option is missing or invalid, or the config file cannot be read.
    """
    flags = vars(_parser().parse_args(arguments))
    values: dict[str, object] = {}
    if (config := flags.pop("config", None)) is not None:
        try:
            values = msgspec.to_builtins(
                msgspec.json.decode(Path(config).read_bytes(), type=Options)
            )
        except (OSError, msgspec.MsgspecError) as error:
            raise Rejected(f"--config {config}: {error}") from None
    values.update((name.replace("_", "-"), value) for name, value in flags.items())
    options = msgspec.convert(values, Options)
    for name in ("node_id", "cluster_id", "address", "managers", "state_dir"):
        if not getattr(options, name):
            raise Rejected(f"--{name.replace('_', '-')} is required")
    if options.metrics:
        parse_address(options.metrics)
    if not options.identity and not options.clean:
        raise Rejected("--identity is required: specify the node's identity directory")
    if options.relay_workers < 0:
        raise Rejected(f"invalid --relay-workers {options.relay_workers}: must not be negative")
    _check_underlay(options)
    if options.plane == "relay" and not is_loopback(parse_host(options.address)):
        raise Rejected(
            "--plane relay requires a loopback address such as 127.32.0.1 (for nodes that share a "
            f"machine), but --address is {options.address}; use --plane kernel"
        )
    if (options.dry_run or options.force) and not options.clean:
        raise Rejected("--dry-run and --force can only be used with --clean")
    if options.plane == "kernel" and os.geteuid() != 0:
        raise Rejected(
            "--plane kernel requires root to create network namespaces, bridges and firewall "
            "rules; run netproxy as root, or use --plane relay, which is unprivileged"
        )
    return options


def _check_underlay(options: Options) -> None:
    is_ipv6 = ":" in parse_host(options.address)
    if options.mesh_mtu:
        check_mtu(options.mesh_mtu)
    elif is_ipv6:
        raise Rejected(f"invalid --address {options.address}: must be an IPv4 address")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="skep-netproxy", argument_default=argparse.SUPPRESS)
    add = parser.add_argument
    add("--config", help="JSON file with these options, keyed by flag name")
    add("--name", help="node name to use in logs")
    add("--node-id")
    add("--cluster-id")
    add("--address", help="IPv4 address of this node, where published ports listen")
    add("--attach", help="socket that this node's worker connects to (unix:PATH)")
    add("--managers", type=_comma_separated, help="manager addresses (IP:PORT,...)")
    add("--state-dir", help="state directory (must not be shared)")
    add("--metrics", help="address to serve Prometheus metrics on (IP:PORT)")
    add("--plane", choices=PLANES, help="data plane: relay (user space) or kernel (requires root)")
    add(
        "--vip",
        choices=("auto", "bpf", "nft"),
        help="implementation of virtual IPs (kernel data plane only)",
    )
    add(
        "--ports",
        choices=("auto", "bpf", "nft"),
        help="implementation of published ports (kernel data plane only)",
    )
    add(
        "--vxlan-port",
        type=int,
        help="UDP port for VXLAN traffic between nodes (kernel data plane only; default 4789)",
    )
    add(
        "--wireguard-port",
        type=int,
        help="UDP port for encrypted networks (kernel data plane only; default 51820)",
    )
    add("--mesh-mtu", type=int, help="MTU of the WireGuard tunnel, if the cluster is a mesh")
    add(
        "--egress-subnet",
        help="subnet for task connections that leave the cluster (kernel data plane only)",
    )
    add("--identity", help="directory containing the node's identity")
    add("--loop", choices=("uvloop", "asyncio"))
    add(
        "--relay-workers",
        type=int,
        metavar="N",
        help="number of relay worker processes (default: one per two CPU cores)",
    )
    add(
        "--vip-traffic",
        action="store_true",
        help="measure bytes and round-trip times for virtual IPs (kernel data plane with BPF only)",
    )
    add("--clean", action="store_true", help="remove everything that netproxy created on this node")
    add("--dry-run", action="store_true", help="with --clean: only list what would be removed")
    add("--force", action="store_true", help="with --clean: remove even if tasks are running")
    return parser


def _comma_separated(text: str) -> list[str]:
    return [part for part in text.split(",") if part]


def node_config(options: Options) -> NodeConfig:
    """Return the kernel data plane's configuration."""
    # Imported here because it takes 0.1 s and 13 MB to load.
    from skep.netproxy.kernel.links.adapters.node_config import NodeConfig

    return NodeConfig(
        node=options.node_id,
        address=parse_host(options.address),
        vxlan_port=options.vxlan_port,
        wireguard_port=options.wireguard_port,
        egress_subnet=options.egress_subnet,
        mesh_mtu=options.mesh_mtu,
    )


def connection_limit() -> int:
    """Set the open file limit and return the maximum connections per relay worker.

    Relay workers inherit the limit from this process. Each connection uses two file descriptors.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    required = 2 * CONNECTION_LIMIT + OTHER_FILES
    files = required if hard == resource.RLIM_INFINITY else min(required, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, hard))
    return max(1, (files - OTHER_FILES) // 2)


def default_workers() -> int:
    """Return the default relay worker count: one per two cores, leaving the rest for tasks."""
    return max(1, len(os.sched_getaffinity(0)) // 2)
