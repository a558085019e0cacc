"""Keeps Skep's own tables and routing rules in place in namespaces that their tasks control.

A container with NET_ADMIN, such as a VPN client, configures its namespace itself. Skep follows
these rules there, so that it never removes or bypasses a kill switch:

- Links, addresses and routes are never restored; see `links.adapters.tasks`.
- Only replies on published ports are routed by Skep; see `ingress.core.return_routes`. The node
  drops anything else that the task sends through the ingress network.
- DNS queries are forwarded from inside the namespace; see `dns.core.protocol.Confinement`.
- Skep's nftables tables only translate, mark and drop, so the task's filters see every packet.
- Its link to the outside is cut when the machine shuts down; see `list_exposed_at_shutdown`.

Such a task may flush the whole ruleset, or put its routing rules ahead of Skep's. That is not
drift, and the task usually does it while starting, so it cannot wait for the periodic check.
"""

from __future__ import annotations

import asyncio
import logging
import subprocess
from collections.abc import Awaitable, Callable, Mapping

from skep.domain.base import TaskId
from skep.errors import Retryable
from skep.netproxy.kernel.core.attached import AttachedTask
from skep.netproxy.kernel.ingress.adapters import routes
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.kernel.nft.adapters.counter import list_tables
from skep.netproxy.linux.netlink import Netlink
from skep.netproxy.linux.netns import run_inside
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# TCP clients and DNS resolvers retry for longer than this.
PERIOD_S = 1.0
# Well within the time that systemd gives netproxy to stop.
SYSTEMCTL_TIMEOUT_S = 3.0

Restorer = Callable[[TaskId], Awaitable[None]]
"""Rewrites some of Skep's state in a task's namespace. Raises OSError or Retryable."""


class ControlledNamespaces:
    """Calls the `restorers` for a controlled namespace after its task has changed it.

    `tasks` returns the attached tasks.
    """

    def __init__(
        self, env: Env, tasks: Callable[[], Mapping[TaskId, AttachedTask]], restore: Restorer
    ) -> None:
        self._env = env
        self._tasks = tasks
        self.restorers = [restore]
        # The state of each namespace in which a restore found nothing to change, or else None.
        self._settled: dict[TaskId, object] = {}
        self._errors: dict[TaskId, str] = {}
        self._has_tasks = asyncio.Event()

    def on_attached(self, task: AttachedTask) -> None:
        """Start watching a task, if it controls its namespace."""
        if task.is_controlled:
            self._settled[task.request.task_id] = None
            self._has_tasks.set()

    async def watch(self) -> None:
        """Check periodically until canceled. Sleeps while no task controls its namespace."""
        while True:
            await self._has_tasks.wait()
            await self._env.clock.sleep(PERIOD_S)
            await self.check()
            if not self._settled:
                self._has_tasks.clear()

    async def check(self) -> None:
        """Restore the namespaces that have changed. The next check retries any failures."""
        for task_id in tuple(self._settled):
            if (task := self._tasks().get(task_id)) is None:
                self._settled.pop(task_id, None)
                self._errors.pop(task_id, None)
                continue
            try:
                await self._check(task_id, task.scope.path)
            except (OSError, Retryable) as error:
                if task_id in self._tasks() and self._errors.get(task_id) != str(error):
                    self._errors[task_id] = str(error)
                    log.warning("task=%s namespace=unrestored why=%r", task_id, str(error))

    async def list_exposed_at_shutdown(self) -> list[TaskId]:
        """Return the controlling tasks that have dependents, if the machine is shutting down.

        systemd finally signals all remaining processes at once, after the agent has exited. An
        owner may remove its kill switch while its dependents are still sending.
        """
        tasks = self._tasks().items()
        shared = [i for i, task in tasks if task.is_controlled and task.request.has_dependents]
        if not shared:
            return []
        is_shutting_down = await asyncio.to_thread(_is_shutting_down)
        return shared if is_shutting_down else []

    async def _check(self, task_id: TaskId, path: str) -> None:
        before = await asyncio.to_thread(run_inside, path, _read_state)
        if before == self._settled.get(task_id):
            return
        self._settled[task_id] = None
        for restore in self.restorers:
            await restore(task_id)
        # Otherwise, the task may have undone part of the restore in the meantime.
        if before == await asyncio.to_thread(run_inside, path, _read_state):
            self._settled[task_id] = before


def _is_shutting_down() -> bool:
    command = ("systemctl", "is-system-running")
    try:
        result = subprocess.run(command, capture_output=True, timeout=SYSTEMCTL_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired):
        return False
    return result.stdout.strip() == b"stopping"


def _read_state() -> object:
    """Return a value that changes whenever Skep's state in the current namespace may be stale."""
    with Netlink() as netlink:
        links = {link for link in messages.links(netlink) if link.alias}
        indexes = {link.index for link in links}
        addresses = {pair for pair in messages.addresses(netlink) if pair[0] in indexes}
    tables = {name for name in list_tables() if name.startswith(b"skep")}
    return links, addresses, tables, routes.read_routing(), routes.read_foreign_priorities()
