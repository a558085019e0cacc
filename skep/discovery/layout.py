"""File locations on a node, and the configuration of its daemons.

The units in deploy/systemd use the same paths.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from skep.discovery.local.core import Ports
from skep.domain.address import MANAGERS_FILE, SavedManagers, format_address, parse_address
from skep.domain.mesh import MeshLocation, split_endpoint
from skep.domain.rows.nodes import OverlayPorts
from skep.errors import OperationError

PORTS = Ports()
MANAGER, AGENT, NETPROXY = "skep-manager", "skep-agent", "skep-netproxy"
# The system users that run the manager and the process tasks.
MANAGER_USER, TASK_USER = "skep", "skep-task"
# The relay plane's address block. These addresses never leave the machine.
BLOCK = 32
ANY_HOST = "0.0.0.0"


def block_of(address: str) -> int:
    """Return the address block for a new cluster, given its first node's address.

    In tests, nodes share the loopback interface, so the block is derived from the address.
    """
    first, second, *_ = (*address.split("."), "")
    return int(second) if first == "127" else BLOCK


class Layout:
    """A node's directory layout under `root`, which is "/" except in tests."""

    def __init__(self, root: str = "") -> None:
        self.root = Path(root or "/")
        self.is_real = self.root == Path("/")
        self.config = self.root / "etc/skep"
        self.manager_state = self.root / "var/lib/skep-manager"
        self.agent_state = self.root / "var/lib/skep-agent"
        self.netproxy_state = self.root / "var/lib/skep-netproxy"
        self.manager_identity = self.manager_state / "identity"
        self.agent_identity = self.agent_state / "identity"
        self.attach = f"unix:{self.root / 'run/skep-attach.sock'}"

    @property
    def has_database(self) -> bool:
        """Whether a manager has run on this machine. A restored but unused database does not
        count.
        """
        return (self.manager_state / "raft/journal").exists()

    @property
    def has_tasks(self) -> bool:
        """Whether an agent has run on this machine."""
        directory = self.agent_state / "agent"
        return directory.exists() and list(directory.glob("*")) != [self.copy_records]

    @property
    def copy_records(self) -> Path:
        """The directory in which the agent records its volumes and the host paths in use."""
        return self.agent_state / "agent/copies"

    def config_file(self, unit: str) -> Path:
        """Return the path of a unit's configuration file."""
        return self.config / f"{unit.removeprefix('skep-')}.json"


def this_machine() -> Layout:
    """Return this machine's layout. Tests override the root with $SKEP_ROOT."""
    return Layout(os.environ.get("SKEP_ROOT", ""))


class Addresses(NamedTuple):
    """The IP addresses of a node."""

    advertised: str
    """The address that the node's manager advertises."""
    listening: str
    """The address that the manager binds to."""
    data: str
    """The address for traffic between tasks."""
    public: tuple[str, ...] = ()
    """In a mesh, the node's public WireGuard endpoints; see `MeshLocation`."""
    site: str = ""
    """In a mesh, the name that the node shares with the nodes that can reach `data`."""

    @property
    def location(self) -> MeshLocation:
        """The node's location, in case the cluster is a mesh."""
        listening = "" if self.listening == self.data else self.listening
        return MeshLocation(public_addresses=self.public, site=self.site, listen_address=listening)

    @property
    def also_listening(self) -> tuple[str, ...]:
        """The advertised addresses that `listening` does not cover.

        The manager also binds each of them that the machine has.
        """
        if self.listening == "::":
            return ()
        hosts = [self.advertised, *(split_endpoint(text)[0] for text in self.public)]
        if self.listening == ANY_HOST:
            hosts = [host for host in hosts if ":" in host]
        elif ":" in self.listening:
            # An IPv4 address may be translated to an address that the node does not know.
            hosts = [host if ":" in host else ANY_HOST for host in hosts]
        return tuple(host for host in dict.fromkeys(hosts) if host != self.listening)


class NodeSettings(NamedTuple):
    """A node's identity and addresses, and the settings for running its tasks."""

    name: str
    node_id: str
    cluster_id: str
    addresses: Addresses
    managers: tuple[str, ...]
    plane: str
    docker: str = ""
    mesh_mtu: int = 0
    """The MTU of the WireGuard tunnel if the cluster is a mesh, or else 0."""
    ports: OverlayPorts = OverlayPorts()
    egress_subnet: str = ""
    """Stored, so that later changes to the host never renumber the network."""


def control_address(host: str) -> str:
    """Return the control API address of a manager at this IP address."""
    return format_address((host, PORTS.control))


def raft_address(host: str) -> str:
    """Return the Raft address of a manager at this IP address."""
    return format_address((host, PORTS.raft))


def agent_config(paths: Layout, settings: NodeSettings) -> dict[str, Any]:
    """Return the contents of agent.json."""
    host = _bind_host(settings)
    location = msgspec.to_builtins(settings.addresses.location)
    return {
        **_common(settings),
        **({"mesh_location": location} if settings.mesh_mtu else {}),
        "metrics": format_address((host, PORTS.agent_metrics)),
        "identity": str(paths.agent_identity),
        "netproxy": paths.attach,
        "data_dir": str(paths.agent_state / "agent"),
        "tasks_dir": str(paths.agent_state / "tasks"),
        "docker": settings.docker,
        "process_user": TASK_USER if paths.is_real else "",
        "follows_role": True,
    }


def netproxy_config(paths: Layout, settings: NodeSettings) -> dict[str, Any]:
    """Return the contents of netproxy.json."""
    host = _bind_host(settings)
    config: dict[str, Any] = {
        **_common(settings),
        "metrics": format_address((host, PORTS.netproxy_metrics)),
        "identity": str(paths.agent_identity),
        "attach": paths.attach,
        "state_dir": str(paths.netproxy_state),
        **({"mesh_mtu": settings.mesh_mtu} if settings.mesh_mtu else {}),
        **({"egress_subnet": settings.egress_subnet} if settings.egress_subnet else {}),
    }
    if settings.ports != OverlayPorts():
        config |= {"vxlan_port": settings.ports.vxlan, "wireguard_port": settings.ports.wireguard}
    return {key.replace("_", "-"): value for key, value in config.items()}


def _bind_host(settings: NodeSettings) -> str:
    """Return the address that the node's daemons bind.

    In a mesh, peers connect to the ingress address, which is not known yet.
    """
    return ANY_HOST if settings.mesh_mtu else settings.addresses.data


def _common(settings: NodeSettings) -> dict[str, Any]:
    host = settings.addresses.data
    return {
        "name": settings.name,
        "node_id": settings.node_id,
        "cluster_id": settings.cluster_id,
        "address": host,
        "managers": list(settings.managers),
        "plane": settings.plane,
    }


def manager_config(
    paths: Layout,
    settings: NodeSettings,
    raft_id: int,
    extra: Mapping[str, object],
    block: int = BLOCK,
) -> dict[str, Any]:
    """Return the contents of manager.json.

    `extra` holds either the bootstrap settings of a new cluster or the `joins` flag.
    """
    host, listening = settings.addresses.advertised, settings.addresses.listening
    return {
        "name": settings.name,
        "node_id": settings.node_id,
        "cluster_id": settings.cluster_id,
        "raft_id": raft_id,
        "control": control_address(host),
        "raft": raft_address(host),
        "listen": "" if listening == host else listening,
        "also_listen": settings.addresses.also_listening,
        "metrics": format_address((listening, PORTS.manager_metrics)),
        "peers": {},
        "data_dir": str(paths.manager_state),
        "identity": str(paths.manager_identity),
        "block": block,
        **extra,
    }


def local_control_address(manager: Mapping[str, Any]) -> str:
    """Return the address at which this machine reaches its manager, given manager.json.

    A machine behind NAT often cannot reach its own advertised address.
    """
    (host, port), listening = parse_address(manager["control"]), manager.get("listen", "")
    loopback = {ANY_HOST: "127.0.0.1", "::": "::1"}.get(listening, listening)
    return format_address((loopback or host, port))


def read(path: Path) -> dict[str, Any] | None:
    """Read a configuration file, or return None if it does not exist.

    Raises:
        OperationError: The file is not a valid JSON object.
    """
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise OperationError(
            f"{path}: {error}; fix the file, or start over with: skep leave --force"
        ) from None


def managers(paths: Layout) -> tuple[str, ...]:
    """Return the known manager addresses, with cluster-reported addresses before configured
    ones.
    """
    received: tuple[str, ...] = ()
    # The file does not exist until the node's first session.
    with contextlib.suppress(OSError, msgspec.DecodeError):
        saved = (paths.agent_state / "agent" / MANAGERS_FILE).read_bytes()
        received = msgspec.msgpack.decode(saved, type=SavedManagers).addresses
    try:
        configured = (read(paths.config_file(AGENT)) or {}).get("managers", ())
    except OperationError:
        # A node with a corrupt configuration must still be able to leave.
        if not received:
            raise
        configured = ()
    return tuple(dict.fromkeys((*received, *configured)))
