"""netproxy's options."""

from __future__ import annotations

import argparse
import logging
import os
import resource
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from skep.domain.address import VXLAN_PORT, WIREGUARD_PORT, is_loopback, parse_address, parse_host
from skep.errors import Rejected

if TYPE_CHECKING:
    from skep.netproxy.kernel.links.adapters.node_config import NodeConfig

log = logging.getLogger(__name__)

PLANES = ("relay", "kernel")
# Files for other purposes: listeners, disk, gRPC, metrics.
OTHER_FILES = 1024
CONNECTION_LIMIT = 20_000


class Options(msgspec.Struct, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The contents of `--config` (JSON, with the names of the flags). Flags take precedence."""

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
    egress_subnet: str = "172.29.0.0/16"
    identity: str = ""
    loop: str = "uvloop"
    relay_workers: int = 0
    vip_traffic: bool = False
    clean: bool = False
    dry_run: bool = False
    force: bool = False
    mesh: str = ""  # Without effect. Older files have it.

    @property
    def loopback(self) -> tuple[int, int]:
        """B and k of the loopback plan (relay plane): virtual addresses are in
        127.(B+k).0.0/16."""
        _, block, _, number = parse_host(self.address).split(".")
        return int(block), int(number)


def parse_options(arguments: list[str]) -> Options:
    """The options of a command line and its `--config`. Raises Rejected."""
    given = vars(_parser().parse_args(arguments))
    values: dict[str, object] = {}
    if (config := given.pop("config", None)) is not None:
        try:
            values = msgspec.to_builtins(
                msgspec.json.decode(Path(config).read_bytes(), type=Options)
            )
        except (OSError, msgspec.MsgspecError) as error:
            raise Rejected(f"--config {config}: {error}") from None
    values.update((name.replace("_", "-"), value) for name, value in given.items())
    options = msgspec.convert(values, Options)
    for name in ("node_id", "cluster_id", "address", "managers", "state_dir"):
        if not getattr(options, name):
            raise Rejected(f"--{name.replace('_', '-')} is missing")
    if options.metrics:
        parse_address(options.metrics)
    if not options.identity and not options.clean:
        raise Rejected("--identity is missing: the folder of the node's identity")
    if options.relay_workers < 0:
        raise Rejected(f"--relay-workers {options.relay_workers}: it takes at least one")
    if ":" in parse_host(options.address):
        raise Rejected(f"--address {options.address} must be IPv4")
    if options.plane == "relay" and not is_loopback(parse_host(options.address)):
        raise Rejected(
            "--plane relay serves nodes that share a machine, at addresses like 127.32.0.1, and "
            f"--address is {options.address}; use --plane kernel"
        )
    if (options.dry_run or options.force) and not options.clean:
        raise Rejected("--dry-run and --force are for --clean; add it, or leave them out")
    if options.plane == "kernel" and os.geteuid() != 0:
        raise Rejected(
            "--plane kernel needs root: it makes network namespaces, bridges and rules; run "
            "netproxy as root, or with --plane relay, which needs no privileges"
        )
    return options


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="skep-netproxy", argument_default=argparse.SUPPRESS)
    add = parser.add_argument
    add("--config", help="a JSON file with these options, by name")
    add("--name", help="this node's name, for logs")
    add("--node-id")
    add("--cluster-id")
    add("--address", help="IPv4 address of this node, on which published ports are opened")
    add("--attach", help="unix:PATH of the socket for this node's worker")
    add("--managers", type=_comma_separated, help="IP:PORT,... to follow")
    add("--state-dir", help="folder for this netproxy alone")
    add("--metrics", help="IP:PORT for Prometheus")
    add("--plane", choices=PLANES, help="data plane: in user space, or in the kernel (root)")
    add("--vip", choices=("auto", "bpf", "nft"), help="kernel plane: means for virtual addresses")
    add(
        "--ports",
        choices=("auto", "bpf", "nft"),
        help="kernel plane: means for published ports",
    )
    add("--vxlan-port", type=int, help="kernel plane: UDP port between nodes (default 4789)")
    add("--wireguard-port", type=int, help="kernel plane: UDP port for encrypted networks (51820)")
    add(
        "--egress-subnet",
        help="kernel plane: addresses of tasks for connections out of the cluster",
    )
    add("--identity", help="folder of the node's identity")
    add("--loop", choices=("uvloop", "asyncio"))
    add(
        "--relay-workers",
        type=int,
        metavar="N",
        help="processes that move bytes; by default one for every two cores",
    )
    add(
        "--vip-traffic",
        action="store_true",
        help="kernel plane with BPF: count bytes and round-trip times of virtual addresses",
    )
    add(
        "--clean", action="store_true", help="remove everything that netproxy has left on this node"
    )
    add("--dry-run", action="store_true", help="with --clean: only list it")
    add("--force", action="store_true", help="with --clean: also while tasks run")
    return parser


def _comma_separated(text: str) -> list[str]:
    return [part for part in text.split(",") if part]


def node_config(options: Options) -> NodeConfig:
    """The kernel plane's part of the options."""
    # Imported here because it takes 0.1 s and 13 MB to load.
    from skep.netproxy.kernel.links.adapters.node_config import NodeConfig

    return NodeConfig(
        node=options.node_id,
        address=parse_host(options.address),
        vxlan_port=options.vxlan_port,
        wireguard_port=options.wireguard_port,
        egress_subnet=options.egress_subnet,
    )


def connection_limit() -> int:
    """The connections of a relay worker, which inherits this process's limit of open files. Each
    takes two."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = 2 * CONNECTION_LIMIT + OTHER_FILES
    files = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, hard))
    return max(1, (files - OTHER_FILES) // 2)


def default_workers() -> int:
    """One for every two cores, since tasks need the rest."""
    return max(1, len(os.sched_getaffinity(0)) // 2)
