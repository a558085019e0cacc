"""Add or remove the manager on this machine's node."""

from __future__ import annotations

import asyncio
import shutil

from skep.client.adapters.join import call
from skep.discovery import layout
from skep.discovery.layout import AGENT, MANAGER, Addresses, Layout, NodeSettings
from skep.domain.messages.joining import (
    BecomeManagerRequest,
    BecomeManagerResponse,
)
from skep.errors import ErrorKind, OperationError
from skep.identity import certificates
from skep.identity.adapters.credentials import Credentials, replace_file, write_identity
from skep.nodesetup import host


def write_manager(paths: Layout, config: dict[str, object]) -> None:
    """Write manager.json, readable only by the manager's user."""
    host.write(paths.config_file(MANAGER), config, layout.MANAGER_USER if paths.is_real else "")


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
    address = advertised or agent["address"]
    request = BecomeManagerRequest(
        public_key=certificates.public_key(key),
        control_address=layout.control_address(address),
        raft_address=layout.raft_address(address),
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
        addresses=Addresses(address, listening or address, agent["address"]),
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
