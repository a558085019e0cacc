"""Add or remove the manager on this machine's node."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from skep.client.adapters.join import call
from skep.discovery import layout
from skep.discovery.layout import AGENT, MANAGER, Addresses, Layout, NodeSettings
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.mesh import MeshLocation
from skep.domain.messages.joining import (
    BecomeManagerRequest,
    BecomeManagerResponse,
)
from skep.errors import ErrorKind, OperationError
from skep.identity import certificates
from skep.identity.adapters.credentials import Credentials, replace_file, write_identity
from skep.nodesetup import host
from skep.runtime.routes import find_current_address


def write_manager(paths: Layout, config: dict[str, object]) -> None:
    """Write manager.json, readable only by the manager's user."""
    host.write(paths.config_file(MANAGER), config, layout.MANAGER_USER if paths.is_real else "")


def manager_addresses(agent: Mapping[str, Any], managers: Sequence[str] = ()) -> Addresses:
    """Return the addresses that a manager would have on the node with this agent.json.

    In a mesh, it advertises the node's public address, if there is one. `managers` are the control
    addresses of the current managers.
    """
    address = agent["address"]
    if "mesh_location" not in agent:
        return Addresses(address, address, address)
    location = msgspec.convert(agent["mesh_location"], MeshLocation)
    address = find_current_address(address, managers or agent["managers"])
    advertised = location.public_host(ipv6=":" in address) or address
    listening = location.listen_address or address
    return Addresses(advertised, listening, address, location.public_addresses, location.site)


def become_manager(paths: Layout, advertised: str = "", listening: str = "") -> None:
    """Configure this node's manager without starting it. Do nothing if it already exists.

    Raises:
        OperationError: This machine has not joined a cluster.
        CallError: The cluster is unreachable or rejected the request.
    """
    if paths.config_file(MANAGER).exists():
        return
    agent = layout.read(paths.config_file(AGENT))
    if agent is None:
        raise OperationError(
            "this machine is not part of a cluster; see 'skep join --help'", ErrorKind.REFUSED
        )
    host.create_manager_directories(paths)
    key_path = paths.manager_identity / "key.pem"
    if not key_path.exists():
        replace_file(key_path, certificates.new_key())
    key = key_path.read_bytes()
    addresses = manager_addresses(agent, layout.managers(paths))
    if advertised:
        addresses = addresses._replace(advertised=advertised, listening=listening or advertised)
    address = addresses.advertised
    request = BecomeManagerRequest(
        public_key=certificates.public_key(key),
        control_address=layout.control_address(address),
        raft_address=layout.raft_address(address),
        feature_level=FEATURE_LEVEL,
    )
    response = asyncio.run(
        call(
            layout.managers(paths),
            Credentials(paths.agent_identity),
            "BecomeManager",
            request,
            BecomeManagerResponse,
        )
    )
    write_identity(paths.manager_identity, response.identity)
    settings = NodeSettings(
        name=response.name,
        node_id=response.node_id,
        cluster_id=response.cluster_id,
        addresses=addresses,
        managers=(),
        plane=agent["plane"],
    )
    config = layout.manager_config(
        paths, settings, response.raft_id, {"joins": True}, response.block
    )
    write_manager(paths, config)


def remove_manager(paths: Layout) -> None:
    """Stop this machine's manager and delete its data."""
    host.stop(paths, MANAGER)
    # Delete the configuration last, so that an interrupted removal can be retried.
    shutil.rmtree(paths.manager_state, ignore_errors=True)
    paths.config_file(MANAGER).unlink(missing_ok=True)
