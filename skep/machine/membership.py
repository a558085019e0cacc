"""Creates a cluster with this machine, joins one, adds or removes a manager, and leaves."""

from __future__ import annotations

import asyncio
import random
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

from skep.client.adapters.join import call, join
from skep.client.errors import ClientError
from skep.discovery import layout
from skep.discovery.layout import AGENT, MANAGER, NETPROXY, Addresses, Layout, NodePlace
from skep.domain.base import ClusterId, NodeId, replace
from skep.domain.identity import Identity, Role
from skep.domain.messages.attach import router_folder
from skep.domain.messages.joining import (
    REMOVED,
    GetOwnNodeRequest,
    JoinRequest,
    JoinToken,
    LeaveRequest,
    LeaveResponse,
)
from skep.domain.messages.session import MachineClaim
from skep.domain.rows.nodes import Availability, Node, NodeDescription, NodeRole, NodeState
from skep.domain.spec.service import DOCKER, PROCESS
from skep.errors import CallError, Code, ErrorKind, OperationError, Rejected, Retryable
from skep.identity import authority, certificates
from skep.identity.adapters.credentials import Credentials, read_note, replace_file, write_identity
from skep.machine.managerdisk import plant_database
from skep.manager.adapters.authority import write_founding_authority
from skep.manager.identity.core.joining import node_id_of, raft_id_of
from skep.manager.resources.core.losses import restore_database
from skep.manager.store.core.command import Database
from skep.nodesetup import host
from skep.nodesetup.manager import drop_manager, write_manager
from skep.runtime.env import RandomIds
from skep.worker.adapters.fingerprint import read_claim
from skep.worker.storage.adapters.gluster import MOUNTS, Gluster

# Programs start in a second or so; a busy machine may need some more.
START_DEADLINE_S = 60.0
LOOK_PERIOD_S = 0.1
PURGE_DEADLINE_S = 120.0


class Founding(NamedTuple):
    """The settings of a new cluster; see `Cluster` and `Authority`."""

    address_pools: tuple[str, ...] = ()
    subnet_prefix: int | None = None
    certificate_life_s: float | None = None
    backup: Database | None = None
    availability: Availability = Availability.ACTIVE


# ------------------------------------------------------------------------------------- founding


def found(of: Layout, name: str, addresses: Addresses, founding: Founding) -> None:
    """Write the configuration of a new cluster with this node, without starting anything.
    manager.json is written last. Raises OperationError, OSError, Rejected."""
    plane = _plane(of)
    ids, wall_ns = RandomIds(random.SystemRandom()), time.time_ns()
    cluster_id = ClusterId(ids.new_id())
    issuer = authority.found(cluster_id, wall_ns, ids)
    if founding.certificate_life_s is not None:
        issuer = replace(issuer, node_life_s=int(founding.certificate_life_s))
    # An interrupted command may have restored a database here, which no manager has used.
    shutil.rmtree(of.manager_state / "raft", ignore_errors=True)
    host.make_folders(of)
    host.make_manager_folders(of)
    key, manager_key = certificates.new_key(), certificates.new_key()
    node_id = node_id_of(certificates.key_digest(certificates.public_key(key)))
    for folder, role, own in (
        (of.agent_identity, Role.WORKER, key),
        (of.manager_identity, Role.MANAGER, manager_key),
    ):
        identity = Identity(cluster_id=cluster_id, role=role, name=node_id)
        issued = authority.issue(issuer, certificates.public_key(own), identity, wall_ns)
        write_identity(folder, issued, own)
    write_founding_authority(of.manager_identity, issuer)
    docker = host.docker_address() if of.is_real else ""
    place = NodePlace(
        name=name,
        node_id=node_id,
        cluster_id=cluster_id,
        addresses=addresses,
        managers=(layout.control_address(addresses.advertised),),
        plane=plane,
        docker=docker,
    )
    _write_worker(of, place)
    more: dict[str, object] = {"default_engine": DOCKER if docker else PROCESS}
    if founding.address_pools:
        more["address_pools"] = founding.address_pools
    if founding.subnet_prefix is not None:
        more["subnet_prefix"] = founding.subnet_prefix
    raft_id = raft_id_of(certificates.key_digest(certificates.public_key(manager_key)))
    block = layout.block_of(addresses.advertised)
    if founding.backup is not None:
        _restore(of, place, block, founding.backup, founding.availability)
    write_manager(of, layout.manager_config(of, place, raft_id, more, block))


def _restore(
    of: Layout, place: NodePlace, block: int, old: Database, availability: Availability
) -> None:
    """Give the manager the database of a backup, with this node in it, on which services can start.
    Raises OperationError."""
    now_ns = time.time_ns()
    database = restore_database(old, ClusterId(place.cluster_id), block, now_ns)
    before = next((node for node in old.tables.all(Node) if node.name == place.name), None)
    description = NodeDescription(hostname=place.name, address=place.addresses.advertised)
    database.tables.put(
        Node(
            id=NodeId(place.node_id),
            name=place.name,
            role=NodeRole.WORKER,
            description=description,
            labels=before.labels if before else (),
            availability=availability,
            created_ns=now_ns,
            updated_ns=now_ns,
        )
    )
    with host.manager_files(of) as folder:
        plant_database(folder, database)


def _plane(of: Layout) -> str:
    """The data plane of this machine's node: the relay only serves nodes that share a machine, as
    in tests. Raises OperationError if the machine can't isolate networks."""
    if not of.is_real:
        return "relay"
    if problem := host.plane_problem():
        raise OperationError(
            f"this machine can't isolate the networks of services: {problem}; then repeat the "
            "command",
            ErrorKind.REFUSED,
        )
    return "kernel"


def setup_docker() -> None:
    """Configure Docker to run Skep's containers."""
    from skep.worker.engine.docker.adapters import setup

    setup.install(setup.FOLDER)
    if setup.configure(setup.DAEMON_FILE, setup.FOLDER / setup.PROGRAM):
        pid = setup.running_dockerd(setup.PID_FILE)
        if pid is not None:
            setup.reload_dockerd(pid)


def _write_worker(of: Layout, place: NodePlace) -> None:
    if place.docker:
        setup_docker()
    host.write(of.file(NETPROXY), layout.netproxy_config(of, place))
    host.write(of.file(AGENT), layout.agent_config(of, place))


# -------------------------------------------------------------------------------------- joining


class Invitation(NamedTuple):
    """The arguments of `skep join`: the token, and a manager's host and port."""

    token: JoinToken
    host: str
    port: int


def join_cluster(
    of: Layout,
    invitation: Invitation,
    name: str,
    addresses: Addresses,
    availability: Availability = Availability.ACTIVE,
) -> bool:
    """Join as a worker, and write the configuration; returns whether the node is to be a manager as
    well. Can be repeated with the same key until agent.json exists. Raises OperationError,
    CallError, OSError, Rejected."""
    plane = _plane(of)
    host.make_folders(of)
    key_path = of.agent_identity / "key.pem"
    if not key_path.exists():
        replace_file(key_path, certificates.new_key())
    key = key_path.read_bytes()
    request = JoinRequest(
        public_key=certificates.public_key(key),
        name=name,
        address=addresses.data,
        availability=availability,
    )
    try:
        answer = asyncio.run(join(invitation.token, invitation.host, invitation.port, request))
    except OSError as error:
        advice = "is that a manager's address, and does its firewall let this machine in?"
        if invitation.port != layout.PORTS.control:
            advice = f"managers usually have it at port {layout.PORTS.control}"
        raise OperationError(
            f"no manager's control API answers at {invitation.host}:{invitation.port}: "
            f"{error.strerror or error}; {advice}",
            ErrorKind.UNREACHABLE,
        ) from None
    write_identity(of.agent_identity, answer.identity)
    place = NodePlace(
        name=name,
        node_id=answer.node_id,
        cluster_id=answer.cluster_id,
        addresses=addresses,
        managers=answer.managers,
        plane=plane,
        docker=host.docker_address() if of.is_real else "",
    )
    _write_worker(of, place)
    return answer.is_manager


# -------------------------------------------------------------------------------------- waiting


def own_node(of: Layout) -> Node:
    """This node in the cluster's database. Raises CallError."""
    credentials, request = Credentials(of.agent_identity), GetOwnNodeRequest()
    return asyncio.run(call(layout.managers(of), credentials, "GetOwnNode", request, Node))


def until_ready(of: Layout, *, is_manager: bool) -> Node:
    """Wait until the node is ready for tasks, and its manager runs. Raises OperationError."""
    ends = time.monotonic() + START_DEADLINE_S
    why = ""
    while time.monotonic() < ends:
        try:
            node = own_node(of)
            if node.state is NodeState.READY and (node.control_address or not is_manager):
                return node
            why = f"it is {node.state.value}"
        except CallError as error:
            if error.code is not Code.UNAVAILABLE and error.code is not Code.PERMISSION_DENIED:
                raise
            why = error.message
        time.sleep(LOOK_PERIOD_S)
    raise OperationError(
        f"this node isn't ready after {START_DEADLINE_S:g} s: {why}; see 'journalctl -u {AGENT} "
        f"-u {NETPROXY} -u {MANAGER}'",
        ErrorKind.TIMED_OUT,
    )


# -------------------------------------------------------------------------------------- leaving


def check_leaving(of: Layout) -> None:
    """Raise OperationError, before anything is changed, if content of volumes would go with this
    node."""
    try:
        credentials = Credentials(of.agent_identity)
        request = LeaveRequest(machine=_read_claim(of))
        asyncio.run(call(layout.managers(of), credentials, "CheckLeave", request, LeaveResponse))
    except (CallError, Rejected, OSError) as error:
        # Whatever else keeps the node from leaving is reported by the steps that follow.
        if isinstance(error, CallError) and error.code is Code.FAILED_PRECONDITION:
            raise OperationError(error.message, ErrorKind.REFUSED) from None


def leave(of: Layout, *, is_forced: bool) -> None:
    """End this node's tasks, leave the cluster, and delete all data of Skep. Can be repeated after
    an interruption. Raises OperationError, OSError."""
    agent = layout.read(of.file(AGENT)) or _former_agent(of)
    host.stop(of, AGENT)
    if agent:
        _end_tasks(of, agent)
        try:
            credentials = Credentials(of.agent_identity)
            request = LeaveRequest(is_forced=is_forced, machine=_read_claim(of))
            asyncio.run(call(layout.managers(of), credentials, "Leave", request, LeaveResponse))
        except (CallError, Rejected, OSError) as error:
            is_refused = isinstance(error, CallError) and error.code is Code.FAILED_PRECONDITION
            # By force, the last manager leaves as well, whom no one can make a worker before.
            if is_refused and not is_forced:
                raise OperationError(
                    f"{error}. This node's tasks have ended; to start them again: "
                    f"systemctl start {AGENT}",
                    ErrorKind.REFUSED,
                ) from None
            if not is_forced and not is_removed(error):
                raise OperationError(
                    f"its tasks have ended, but the cluster can't be reached: {error}; try again, "
                    "or leave by --force, and then run on a manager: skep node rm "
                    f"{agent['name']}",
                    ErrorKind.UNREACHABLE,
                ) from None
    _leave_storage(of, agent)
    host.stop(of, NETPROXY)
    if of.file(NETPROXY).exists():
        _run_module("skep.netproxy.main", "--config", str(of.file(NETPROXY)), "--clean", "--force")
    drop_manager(of)
    for folder in (of.netproxy_state, of.agent_state, router_folder(of.attach)):
        shutil.rmtree(folder, ignore_errors=True)
    for unit in (NETPROXY, AGENT):
        of.file(unit).unlink(missing_ok=True)


def _read_claim(machine: Layout) -> MachineClaim | None:
    """Identify this machine, so that a copy of a node cannot remove the original."""
    agent = layout.read(machine.file(AGENT))
    return None if agent is None else read_claim(Path(agent["data_dir"]), agent["address"])


def _former_agent(of: Layout) -> dict[str, Any]:
    """The lost configuration of an agent that has run here, as far as leaving needs it."""
    if not of.has_tasks:
        return {}
    try:
        own = read_note(of.agent_identity).identity
    except Rejected:
        return {}
    docker = host.docker_address() if of.is_real else ""
    nowhere = Addresses("", "", "")
    place = NodePlace(own.name, own.name, own.cluster_id, nowhere, (), "relay", docker)
    return layout.agent_config(of, place)


def _leave_storage(of: Layout, agent: dict[str, str]) -> None:
    """End this node's part of the cluster's storage. Raises OperationError."""
    if (of.agent_state / "storage").exists():
        node_id = NodeId(agent["node_id"])
        folder = of.agent_state / "storage"
        try:
            Gluster(node_id, folder, MOUNTS / node_id, of.agent_identity).leave()
        except Retryable as error:
            raise OperationError(f"this node's storage can't be ended: {error}") from None


def is_removed(error: Exception) -> bool:
    """Whether the error says that this node was removed already."""
    return isinstance(error, (CallError, ClientError)) and REMOVED in error.details


def _end_tasks(of: Layout, agent: dict[str, str]) -> None:
    if not (of.agent_state / "tasks").is_dir():
        return
    containers = of.agent_state / "containers"
    docker = ("--docker", agent["docker"], "--containers", str(containers))
    _run_module(
        "skep.worker.purge",
        agent["tasks_dir"],
        agent["node_id"],
        agent["cluster_id"],
        agent["data_dir"],
        *(docker if agent["docker"] else ()),
    )


def _run_module(module: str, *arguments: str) -> None:
    done = subprocess.run(
        (sys.executable, "-P", "-m", module, *arguments),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=PURGE_DEADLINE_S,
        check=False,
    )
    if done.returncode:
        last = (done.stderr.strip().splitlines() or ["no reason was given"])[-1]
        raise OperationError(f"this node can't be cleaned up: {last}; repeat the command")
