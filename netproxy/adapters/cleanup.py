"""Implements `--clean`, which removes all netproxy resources from this machine.

Cleanup fails if netproxy is running (it holds the state directory lock), or if any tasks are
running, because they would lose network connectivity.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from skep.domain.base import NodeId
from skep.errors import Rejected, Retryable
from skep.netproxy.adapters.options import Options, node_config
from skep.netproxy.dns.adapters.client import DnsClient
from skep.netproxy.network.saved import ATTACHMENTS_FILE, load_attachments
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import Env, real_env

if TYPE_CHECKING:
    from skep.netproxy.kernel.links.adapters.node_config import NodeConfig

# Maximum number of tasks listed in an error message.
SHOWN_LIMIT = 5
PROC = Path("/proc")
# Engines set this environment variable for every task.
_TASK_VARIABLE = b"SKEP_TASK_ID="


def open_state_dir(state_dir: str) -> RealDisk:
    """Lock and open the state directory.

    Raises:
        Rejected: Another netproxy holds the lock.
    """
    try:
        return RealDisk(Path(state_dir))
    except Rejected:
        raise Rejected(
            f"another netproxy is already running with state directory {state_dir}; stop it first"
        ) from None


async def clean(options: Options) -> int:
    """Remove all netproxy resources, or only list them with `--dry-run`.

    Returns:
        The exit status.

    Raises:
        Rejected: A netproxy or a task is running on this node. Nothing has been removed.
    """
    disk = open_state_dir(options.state_dir)
    lock = None
    try:
        config = node_config(options) if options.plane == "kernel" else None
        if config is not None:
            lock = config.lock()
        if not (options.force or options.dry_run):
            _check_idle(disk, NodeId(options.node_id), config)
        existing = _list_resources(config)
        socket = Path(options.state_dir) / "dns.sock"
        if options.dry_run:
            names = ("DNS process socket",) if socket.exists() else ()
            _print_all("would remove", (*existing, *names))
            return 0
        env: Env = real_env(options.name or options.node_id, GrpcTransport(), disk)
        problems = await _remove(env, socket, config)
        remaining = _list_resources(config)
        _print_all("removed", (resource for resource in existing if resource not in remaining))
        problems += tuple(f"failed to remove {resource}" for resource in remaining)
    finally:
        if lock is not None:
            os.close(lock)
        disk.close()
    for problem in problems:
        print(f"netproxy: {problem}", file=sys.stderr)
    return 1 if problems else 0


async def _remove(env: Env, socket: Path, config: NodeConfig | None) -> tuple[str, ...]:
    problems: tuple[str, ...] = ()
    try:
        if await DnsClient(env, socket).stop_process():
            _print_all("removed", ("DNS process",))
    except Retryable as error:
        problems += (f"DNS: {error}",)
    if config is not None:
        from skep.netproxy.kernel.adapters.cleanup import clean as clean_kernel

        problems += await clean_kernel(config)
    env.disk.remove(ATTACHMENTS_FILE)
    return problems


def _list_resources(config: NodeConfig | None) -> tuple[str, ...]:
    if config is None:
        return ()
    from skep.netproxy.kernel.adapters import cleanup

    return cleanup.list_resources(config)


def _check_idle(disk: RealDisk, node_id: NodeId, config: NodeConfig | None) -> None:
    namespaces: dict[str, Path] = {}
    if config is not None:
        from skep.netproxy.kernel.adapters import cleanup

        namespaces = cleanup.namespaces(config)
    attached = [attachment.request.task_id for attachment in load_attachments(disk, node_id)[0]]
    running = _find_running_tasks(attached, namespaces)
    if running:
        listed = [f"{task_id} (pid {pid})" for task_id, pid in sorted(running.items())]
        more = f" and {len(listed) - SHOWN_LIMIT} more" if len(listed) > SHOWN_LIMIT else ""
        raise Rejected(
            f"tasks are still running on this node: {', '.join(listed[:SHOWN_LIMIT])}{more}; "
            "drain the node or stop them first"
        )


def _find_running_tasks(task_ids: Iterable[str], namespaces: Mapping[str, Path]) -> dict[str, int]:
    """Return one process ID for each running task.

    A process belongs to a task if it has the task's ID in its environment or runs in the task's
    network namespace.
    """
    variables = {_TASK_VARIABLE + item.encode(): item for item in {*task_ids, *namespaces}}
    inodes = {}
    for task_id, path in namespaces.items():
        with contextlib.suppress(OSError):
            inodes[path.stat().st_ino] = task_id
    running: dict[str, int] = {}
    for process in sorted((item for item in PROC.iterdir() if item.name.isdigit()), reverse=True):
        # The process may have exited, or may belong to another user.
        with contextlib.suppress(OSError):
            owner = inodes.get((process / "ns/net").stat().st_ino) if inodes else None
            environment = (process / "environ").read_bytes().split(b"\0") if owner is None else []
            owner = owner or next((variables[v] for v in environment if v in variables), None)
            if owner is not None:
                running[owner] = int(process.name)
    return running


def _print_all(prefix: str, items: Iterable[str]) -> None:
    for item in items:
        print(f"{prefix}: {item}")
