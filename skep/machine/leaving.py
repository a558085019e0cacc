"""Removes this machine from its cluster, and Skep's state from the machine."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from skep.client.adapters.join import call
from skep.client.errors import ClientError
from skep.discovery import layout
from skep.discovery.layout import AGENT, MANAGER, NETPROXY, Addresses, Layout, NodeSettings
from skep.domain.base import NodeId
from skep.domain.filesystems import parse_mounts
from skep.domain.messages.attach import router_directory
from skep.domain.messages.joining import REMOVED, LeaveRequest, LeaveResponse
from skep.domain.messages.session import MachineClaim
from skep.errors import DUPLICATE, CallError, Code, ErrorKind, OperationError, Rejected
from skep.explain.node_removal import removal_command
from skep.identity.adapters.credentials import Credentials, read_identity_metadata
from skep.nodesetup import host
from skep.worker.adapters.fingerprint import read_claim
from skep.worker.storage.adapters.directories import delete
from skep.worker.storage.adapters.gluster import MOUNTS, Gluster

PURGE_DEADLINE_S = 120.0
MOUNT_TABLE = Path("/proc/self/mountinfo")
# Maximum number of paths listed for one directory.
SHOWN_LIMIT = 5
_AGENT_KEYS = {"name", "node_id", "cluster_id", "address", "data_dir", "tasks_dir", "docker"}


class Cleanup:
    """Runs the steps of leaving. With `force`, a failed step is recorded and the rest continue.

    Attributes:
        leftovers: What could not be removed, and why.
        is_cluster_lost: Whether no manager of the node's cluster has responded.
    """

    def __init__(self, *, force: bool) -> None:
        self.force = force
        self.leftovers: list[str] = []
        self.is_cluster_lost = False

    @contextlib.contextmanager
    def removing(self, subject: str) -> Iterator[None]:
        """Run one step. Without `force`, raise OperationError if it fails."""
        try:
            yield
        # The node's files may be corrupt in any way, and --force is the last resort.
        except Exception as error:
            if not self.force:
                raise OperationError(
                    f"failed to remove {subject}: {error}; run the command again, or use --force "
                    "to continue without this step"
                ) from error
            self.leftovers.append(f"{subject}: {error}")


def has_node_files(paths: Layout) -> bool:
    """Return whether this machine has a node's configuration or data, even if it is incomplete."""
    files = (*map(paths.config_file, host.UNITS), paths.agent_identity, paths.manager_identity)
    return paths.has_database or paths.has_tasks or any(path.exists() for path in files)


def check_can_leave(paths: Layout) -> None:
    """Raise OperationError if leaving would lose volume data. This changes nothing."""
    try:
        _call(paths, "CheckLeave", force=False)
    except (CallError, Rejected, OSError) as error:
        # Any other problem is reported by the later steps.
        if isinstance(error, CallError) and error.code is Code.FAILED_PRECONDITION:
            raise OperationError(error.message, ErrorKind.REFUSED) from None


def leave(paths: Layout, cleanup: Cleanup) -> None:
    """Stop this node's tasks, leave the cluster, and delete all of Skep's data.

    It is safe to call this again after an interruption.

    Raises:
        OperationError: Without `cleanup.force`, a step failed, or the cluster rejected the request
            or is unreachable.
    """
    agent = _read_agent_config(paths)
    with cleanup.removing(f"the {AGENT} unit"):
        host.stop(paths, AGENT)
    if agent:
        with cleanup.removing("this node's tasks"):
            _purge_tasks(paths, agent)
        _leave_cluster(paths, agent["name"], cleanup, may_have_tasks=bool(cleanup.leftovers))
    elif paths.has_tasks:
        with cleanup.removing("this node's tasks and its record in the cluster"):
            raise OperationError(
                "its configuration and certificate are unreadable; stop the tasks manually, and "
                f"run this on a manager: {_format_removal(paths, 'NODE')}"
            )
    if agent and (paths.agent_state / "storage").exists():
        with cleanup.removing("this node's shared storage"):
            node_id, directory = NodeId(agent["node_id"]), paths.agent_state / "storage"
            Gluster(node_id, directory, MOUNTS / node_id, paths.agent_identity).leave()
    with cleanup.removing(f"the {NETPROXY} unit"):
        host.stop(paths, NETPROXY)
    with cleanup.removing("this node's network interfaces and firewall rules"):
        _clean_network(paths, agent)
    with cleanup.removing(f"the {MANAGER} unit"):
        host.stop(paths, MANAGER)
    kept = _list_surviving_data(paths) if cleanup.is_cluster_lost else []
    if kept:
        cleanup.leftovers.append(
            f"{' and '.join(map(str, kept))}: a restored cluster needs the volumes of processes "
            "and the records of all volumes; delete them unless this machine will join one"
        )
    # The configuration is deleted last, so that an interrupted command can be retried.
    for path in (
        paths.manager_state,
        paths.config_file(MANAGER),
        paths.netproxy_state,
        Path(router_directory(paths.attach)),
        Path(paths.attach.removeprefix("unix:")),
        paths.agent_state,
        paths.config_file(NETPROXY),
        paths.config_file(AGENT),
    ):
        with cleanup.removing(str(path)):
            delete_local_files(path, kept)


def _list_surviving_data(paths: Layout) -> list[Path]:
    """Return what lets a restored cluster prefer this machine's data to its backups."""
    directories = (paths.agent_state / "volumes", paths.copy_records)
    return [directory for directory in directories if any(directory.glob("[!.]*"))]


def is_removed(error: Exception) -> bool:
    """Return whether the error reports that this node has already been removed."""
    return isinstance(error, (CallError, ClientError)) and REMOVED in error.details


def _call(paths: Layout, method: str, *, force: bool) -> None:
    credentials = Credentials(paths.agent_identity)
    request = LeaveRequest(force=force, machine=_read_claim(paths))
    asyncio.run(call(layout.managers(paths), credentials, method, request, LeaveResponse))


def _leave_cluster(paths: Layout, name: str, cleanup: Cleanup, *, may_have_tasks: bool) -> None:
    """Remove this node's record, unless its tasks may still be running.

    Without the record, managers replace at-most-once tasks without waiting until they are fenced.
    """
    managers: set[str] = set()
    try:
        managers.update(layout.managers(paths))
        _call(paths, "CheckLeave" if may_have_tasks else "Leave", force=cleanup.force)
        if may_have_tasks:
            raise OperationError("its tasks may still be running, so stop them first")
    # As in `Cleanup.removing`, nothing may stop --force.
    except Exception as error:
        if is_removed(error):
            return
        is_rejected = isinstance(error, CallError) and error.code is Code.FAILED_PRECONDITION
        if cleanup.force:
            cleanup.is_cluster_lost = not is_rejected and not (
                isinstance(error, CallError) and DUPLICATE in error.details
            )
            is_last = is_rejected and len(managers) <= 1
            # The record of a duplicate belongs to the original node.
            if not (isinstance(error, CallError) and DUPLICATE in error.details) and not is_last:
                cleanup.leftovers.append(
                    f"the cluster's record of this node: {error}; if the cluster still exists, run "
                    f"this on a manager: {_format_removal(paths, name)}"
                )
        elif is_rejected:
            raise OperationError(
                f"{error}. This node's tasks have been stopped; to restart them, run: "
                f"systemctl start {AGENT}",
                ErrorKind.REFUSED,
            ) from None
        else:
            raise OperationError(
                f"this node's tasks have been stopped, but the cluster is unreachable: {error}; "
                "try again, or use --force and then run this on a manager: "
                f"{_format_removal(paths, name)}",
                ErrorKind.UNREACHABLE,
            ) from None


def _format_removal(paths: Layout, name: str) -> str:
    """Return the commands that remove this node's record from the cluster."""
    return removal_command(name, is_manager=paths.manager_identity.exists()).render()


def _read_claim(machine: Layout) -> MachineClaim | None:
    """Return this machine's identity claim, which keeps a clone from removing the original node."""
    agent = _read_agent_config(machine)
    return read_claim(Path(agent["data_dir"]), agent["address"]) if agent else None


def _read_agent_config(paths: Layout) -> dict[str, Any]:
    """Return the agent's configuration, reconstructing enough of it if it is lost or corrupt."""
    with contextlib.suppress(OperationError, OSError):
        agent = layout.read(paths.config_file(AGENT))
        if agent is not None and agent.keys() >= _AGENT_KEYS:
            return agent
    try:
        identity = read_identity_metadata(paths.agent_identity).identity
    except (Rejected, OSError):
        return {}
    docker = host.docker_address() if paths.is_real else ""
    no_addresses = Addresses("", "", "")
    settings = NodeSettings(
        identity.name, identity.name, identity.cluster_id, no_addresses, (), "relay", docker
    )
    return layout.agent_config(paths, settings)


def _purge_tasks(paths: Layout, agent: dict[str, str]) -> None:
    if not (paths.agent_state / "tasks").is_dir():
        return
    containers = paths.agent_state / "containers"
    docker = ("--docker", agent["docker"], "--containers", str(containers))
    _run_module(
        "skep.worker.purge",
        agent["tasks_dir"],
        agent["node_id"],
        agent["cluster_id"],
        agent["data_dir"],
        *(docker if agent["docker"] else ()),
    )


def _clean_network(paths: Layout, agent: dict[str, str]) -> None:
    """Remove netproxy's resources, even if netproxy rejects its configuration file."""
    config = paths.config_file(NETPROXY)
    try:
        if config.exists():
            _run_module("skep.netproxy.main", "--config", str(config), "--clean", "--force")
            return
    except OperationError:
        if not agent:
            raise
    if agent and paths.netproxy_state.exists():
        # Resources are found by the node's ID, so the addresses are irrelevant.
        _run_module(
            "skep.netproxy.main",
            *("--node-id", agent["node_id"], "--cluster-id", agent["cluster_id"]),
            *("--address", "127.0.0.1", "--managers", layout.control_address("127.0.0.1")),
            *("--state-dir", str(paths.netproxy_state)),
            *("--plane", "kernel" if paths.is_real else "relay", "--clean", "--force"),
        )


def _run_module(module: str, *arguments: str) -> None:
    try:
        result = subprocess.run(
            (sys.executable, "-P", "-m", module, *arguments),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PURGE_DEADLINE_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise OperationError(f"timed out after {PURGE_DEADLINE_S:g} s") from None
    if result.returncode:
        lines = result.stderr.strip().splitlines() or ["no error output"]
        # netproxy prints one line for each resource that remains.
        problems = [line for line in lines if line.startswith("netproxy: ")]
        raise OperationError("; ".join(problems or lines[-1:]))


def delete_local_files(path: Path, kept: Collection[Path] = ()) -> None:
    """Delete a file or a directory tree, except for `kept` and the mounts inside it.

    A volume that is still mounted may hold the data of other nodes.

    Raises:
        OperationError: Some files remain. The message lists them.
    """
    is_link = path.is_symlink()
    path = path.resolve() if path.is_dir() else path
    mounts = {Path(mount.point) for mount in parse_mounts(os.fsdecode(MOUNT_TABLE.read_bytes()))}
    # The state directory itself may be a dedicated disk, or a link to one.
    is_retained = path.is_dir() and (is_link or path in mounts)
    mounts.discard(path)
    kept = {directory.parent.resolve() / directory.name for directory in kept}
    holders = {parent for mount in (*mounts, *kept) for parent in mount.parents}
    problems: list[str] = []
    pending = [path]
    while pending:
        current = pending.pop()
        with _collecting(problems, current):
            if current in kept:
                continue
            if current in mounts:
                problems.append(f"{current} is still mounted")
            elif current in holders or (current == path and is_retained):
                pending += current.iterdir()
            else:
                # Tasks control these files. They can nest them deeply, or swap them for links.
                delete(current)
    if problems:
        raise OperationError(_summarize(problems))


@contextlib.contextmanager
def _collecting(problems: list[str], path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        problems.append(f"{path}: {error.strerror}")


def _summarize(problems: Collection[str]) -> str:
    more = f"; and {len(problems) - SHOWN_LIMIT} more" if len(problems) > SHOWN_LIMIT else ""
    return "; ".join(sorted(problems)[:SHOWN_LIMIT]) + more
