"""Adds a manager to this machine's node, or removes it."""

from __future__ import annotations

import asyncio
import shutil

from skep.client.adapters.join import call
from skep.discovery import layout
from skep.discovery.layout import AGENT, MANAGER, Addresses, Layout, NodePlace
from skep.domain.messages.joining import (
    BecomeManagerRequest,
    BecomeManagerResponse,
)
from skep.errors import ErrorKind, OperationError
from skep.identity import certificates
from skep.identity.adapters.credentials import Credentials, replace_file, write_identity
from skep.nodesetup import host


def write_manager(of: Layout, config: dict[str, object]) -> None:
    """Write manager.json, readable only by the manager's user."""
    host.write(of.file(MANAGER), config, layout.MANAGER_USER if of.is_real else "")


def become_manager(of: Layout, advertised: str = "", listening: str = "") -> None:
    """Set up this node's manager, without starting it. Does nothing if there is one. Raises
    OperationError, CallError, OSError, Rejected."""
    if of.file(MANAGER).exists():
        return
    agent = layout.read(of.file(AGENT))
    if agent is None:
        raise OperationError(
            "this machine is no node of a cluster; see 'skep join --help'", ErrorKind.REFUSED
        )
    host.make_manager_folders(of)
    key_path = of.manager_identity / "key.pem"
    if not key_path.exists():
        replace_file(key_path, certificates.new_key())
    key = key_path.read_bytes()
    own = advertised or agent["address"]
    request = BecomeManagerRequest(
        public_key=certificates.public_key(key),
        control_address=layout.control_address(own),
        raft_address=layout.raft_address(own),
    )
    answer = asyncio.run(
        call(
            layout.managers(of),
            Credentials(of.agent_identity),
            "BecomeManager",
            request,
            BecomeManagerResponse,
        )
    )
    write_identity(of.manager_identity, answer.identity)
    place = NodePlace(
        name=answer.name,
        node_id=answer.node_id,
        cluster_id=answer.cluster_id,
        addresses=Addresses(own, listening or own, agent["address"]),
        managers=(),
        plane=agent["plane"],
    )
    config = layout.manager_config(of, place, answer.raft_id, {"joins": True}, answer.block)
    write_manager(of, config)


def drop_manager(of: Layout) -> None:
    """Stop this machine's manager, and delete its data. Raises OperationError, OSError."""
    host.stop(of, MANAGER)
    # The configuration is deleted last, so that an interrupted removal can be repeated.
    shutil.rmtree(of.manager_state, ignore_errors=True)
    of.file(MANAGER).unlink(missing_ok=True)
