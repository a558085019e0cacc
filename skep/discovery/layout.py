"""The paths of a node's files, and the configuration of its programs.

The units of deploy/systemd use the same paths.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from skep.discovery.local.core import Ports
from skep.domain.address import MANAGERS_FILE, SavedManagers, show_address
from skep.errors import OperationError

PORTS = Ports()
MANAGER, AGENT, NETPROXY = "skep-manager", "skep-agent", "skep-netproxy"
# The users of the manager, and of processes that services run.
MANAGER_USER, TASK_USER = "skep", "skep-task"
# The block of addresses in the relay plane, which stay on the machine.
BLOCK = 32


def block_of(address: str) -> int:
    """The block of a cluster that starts at this address; in tests, nodes share loopback."""
    first, second, *_ = (*address.split("."), "")
    return int(second) if first == "127" else BLOCK


class Layout:
    """A machine's folders, below `root`, which is "/" except in tests."""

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
        """Whether a manager has run here. A restored database alone is no sign of that."""
        return (self.manager_state / "raft/journal").exists()

    @property
    def has_tasks(self) -> bool:
        """Whether an agent has run here."""
        return (self.agent_state / "agent").exists()

    def file(self, unit: str) -> Path:
        """The configuration of one of the three programs."""
        return self.config / f"{unit.removeprefix('skep-')}.json"


def this_machine() -> Layout:
    """The folders of this machine; tests set $SKEP_ROOT."""
    return Layout(os.environ.get("SKEP_ROOT", ""))


class Addresses(NamedTuple):
    """A node's IP addresses: `advertised` by its manager, `listening` for it to bind, and `data`
    for traffic between tasks."""

    advertised: str
    listening: str
    data: str


class NodePlace(NamedTuple):
    """A node's identity, and how it runs tasks."""

    name: str
    node_id: str
    cluster_id: str
    addresses: Addresses
    managers: tuple[str, ...]
    plane: str
    docker: str = ""


def control_address(host: str) -> str:
    """The address for calls to a manager at this IP."""
    return show_address((host, PORTS.control))


def raft_address(host: str) -> str:
    """The address for Raft of a manager at this IP."""
    return show_address((host, PORTS.raft))


def agent_config(of: Layout, place: NodePlace) -> dict[str, Any]:
    """agent.json."""
    host = place.addresses.data
    return {
        **_common(place),
        "metrics": show_address((host, PORTS.agent_metrics)),
        "identity": str(of.agent_identity),
        "netproxy": of.attach,
        "data_dir": str(of.agent_state / "agent"),
        "tasks_dir": str(of.agent_state / "tasks"),
        "docker": place.docker,
        "process_user": TASK_USER if of.is_real else "",
        "follows_role": True,
    }


def netproxy_config(of: Layout, place: NodePlace) -> dict[str, Any]:
    """netproxy.json."""
    host = place.addresses.data
    config = {
        **_common(place),
        "metrics": show_address((host, PORTS.netproxy_metrics)),
        "identity": str(of.agent_identity),
        "attach": of.attach,
        "state_dir": str(of.netproxy_state),
    }
    return {key.replace("_", "-"): value for key, value in config.items()}


def _common(place: NodePlace) -> dict[str, Any]:
    host = place.addresses.data
    return {
        "name": place.name,
        "node_id": place.node_id,
        "cluster_id": place.cluster_id,
        "address": host,
        "managers": list(place.managers),
        "plane": place.plane,
    }


def manager_config(
    of: Layout, place: NodePlace, raft_id: int, more: Mapping[str, object], block: int = BLOCK
) -> dict[str, Any]:
    """manager.json; `more` is what a cluster is founded with, or `joins`."""
    host, listening = place.addresses.advertised, place.addresses.listening
    return {
        "name": place.name,
        "node_id": place.node_id,
        "cluster_id": place.cluster_id,
        "raft_id": raft_id,
        "control": control_address(host),
        "raft": raft_address(host),
        "listen": "" if listening == host else listening,
        "metrics": show_address((listening, PORTS.manager_metrics)),
        "peers": {},
        "data_dir": str(of.manager_state),
        "identity": str(of.manager_identity),
        "block": block,
        **more,
    }


def read(path: Path) -> dict[str, Any] | None:
    """A configuration file; None if it doesn't exist. Raises OperationError."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise OperationError(
            f"{path}: {error}; repair it, or start again after: skep leave --force"
        ) from None


def managers(of: Layout) -> tuple[str, ...]:
    """The managers' addresses: the last ones that the cluster sent to this node, then the
    configured ones."""
    configured = (read(of.file(AGENT)) or {}).get("managers", ())
    sent: tuple[str, ...] = ()
    # There is no file before the node's first session.
    with contextlib.suppress(OSError, msgspec.DecodeError):
        saved = (of.agent_state / "agent" / MANAGERS_FILE).read_bytes()
        sent = msgspec.msgpack.decode(saved, type=SavedManagers).addresses
    return tuple(dict.fromkeys((*sent, *configured)))
