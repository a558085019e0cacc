"""Keeps the node description in sync with the netproxy, the Docker engine and storage.

The netproxy starts at the same time as the agent, so the agent waits briefly for it in order to
register with a complete description. A node without a netproxy still registers, with an attribute
that reports the problem. If the netproxy stops responding later, the description does not change.

Neither does an outage of the Docker engine. Both are reported as outages (see
`skep.worker.agent.outages`).

The agent persists each task state change before acting on it, which fails on a full disk. The
description reports this, so that managers schedule tasks elsewhere and can show why the node's
tasks neither start nor stop.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from skep.api import codec
from skep.domain.base import Pairs, replace
from skep.domain.filesystems import MOUNTS_ATTRIBUTE, describe_mounts
from skep.domain.host_networks import (
    ADDRESSES_ATTRIBUTE,
    EGRESS_CONFLICTS_ATTRIBUTE,
    INGRESS_CONFLICTS_ATTRIBUTE,
    IPV6_ATTRIBUTE,
    ROUTES_ATTRIBUTE,
    format_addresses,
    format_routes,
)
from skep.domain.messages.attach import GetAttributesRequest, GetAttributesResponse
from skep.domain.messages.backups import RESTIC_ATTRIBUTE, RESTIC_INSTALLED
from skep.domain.rows.nodes import NodeDescription, as_unavailable
from skep.domain.spec.service import DOCKER
from skep.domain.spec.storage import SHARED
from skep.domain.volumes import STORAGE_ATTRIBUTE
from skep.errors import CallError, Rejected, Retryable
from skep.runtime import hostnet, quarantine
from skep.runtime.env import Channel, Env
from skep.runtime.routes import find_current_address
from skep.worker.adapters.pool import PoolReconciler
from skep.worker.adapters.reclaimer import Reclaimer
from skep.worker.core.diskspace import DiskCondition
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.docker.core.description import DockerNotes, unavailable_attributes

if TYPE_CHECKING:
    from skep.worker.engine.docker.adapters.engine import DockerEngine

log = logging.getLogger(__name__)

METHOD = "skep.v1.Netproxy/GetAttributes"
NETWORK_NOTE = "network.plane"
MOUNT_TABLE = Path("/proc/self/mountinfo")
RECORDS_NOTE = "records.unreadable"
# Records are read at startup, but users can delete the quarantined files at any time.
RECORDS_PERIOD_S = 5.0
# A node that has lost its shared storage must stop receiving tasks that need it, because they would
# hang.
STORAGE_PERIOD_S = 2.0
# A network file system can block indefinitely on unresponsive file servers.
STORAGE_DEADLINE_S = 5.0
# Much shorter than the node heartbeat timeout, because the node's tasks are unmanaged until the
# agent registers.
NETPROXY_TIMEOUT_S = 2.0
RETRY_DELAY_S = 0.1
# Each poll is one call on a Unix socket, and the changes are never urgent.
NETWORK_PERIOD_S = 5.0
# Every new description opens a new session, and some machines change their routes constantly.
HOST_PAUSE_S = 30.0
# Polling more often would account for 10% of an idle agent's CPU usage.
DOCKER_PERIOD_S = 10.0
# A deploy may follow right after a device is plugged in. Each check is a dozen system calls.
DEVICES_PERIOD_S = 2.0
# Applies until a component responds, or responds again.
RETRY_PERIOD_S = 1.0


class NodeDescriber:
    """Builds the node description from `base` and the attributes reported by components.

    `netproxy` is the netproxy address, or "" if the node has none. In a mesh, the route to the
    `managers` reveals a new address of this node.
    """

    def __init__(  # noqa: PLR0913 - one argument for each source of the description
        self,
        env: Env,
        base: NodeDescription,
        netproxy: str,
        docker: DockerEngine | None,
        storage: StorageMonitor,
        managers: Sequence[str] = (),
    ) -> None:
        self._env = env
        self._base = base
        self._netproxy = netproxy
        self._docker = docker
        self._storage = storage
        self._storage_notes: Pairs = ()
        self._network_notes: Pairs = ()
        self._docker_notes = DockerNotes()
        self._record_notes: Pairs = ()
        self._host_notes: Pairs = ()
        self._restic_notes = restic_notes()
        self._disks = DiskCondition()
        self._on_change: Callable[[NodeDescription], None] = lambda description: None
        self._reboot_notes: Pairs = ()
        self.records: Sequence[Path] = ()
        """Directories that may contain quarantined records."""
        self._configured_address = base.address
        self._managers = managers
        self.on_netproxy: Callable[[], None] = lambda: None
        """Called when the netproxy attributes change, for example after it fails to read its
        records.
        """

    async def describe(self) -> NodeDescription:
        """Return the initial description."""
        self._refresh_address()
        self._network_notes = await network_notes(self._env, self._netproxy)
        if self._docker is not None:
            self._docker_notes = await docker_notes(self._docker)
        self._storage_notes = await self._storage.notes()
        self._read_host_notes()
        return self._description()

    def set_reboot_attributes(self, attributes: Pairs) -> None:
        """Replace the attributes that report whether the node can be rebooted."""
        self._reboot_notes = attributes
        self._on_change(self._description())

    def watch(
        self,
        on_change: Callable[[NodeDescription], None],
        reclaimer: Reclaimer,
        on_poll: Callable[[str], None] = lambda failure: None,
    ) -> list[asyncio.Task[None]]:
        """Start `reclaimer` and the watchers, and call `on_change` with each new description.

        `on_poll` is called with the error of each poll of the netproxy, or with "" on success.
        """
        self._on_change = on_change

        def network_changed(notes: Pairs) -> None:
            self._network_notes = notes
            self.on_netproxy()
            on_change(self._description())

        def docker_changed(notes: DockerNotes) -> None:
            self._docker_notes = notes
            on_change(self._description())

        def storage_changed(notes: Pairs) -> None:
            self._storage_notes = notes
            on_change(self._description())

        def disk_changed(condition: DiskCondition) -> None:
            self._disks = condition
            on_change(self._description())

        async def watch_records() -> None:
            while True:
                before = self._record_notes, self._restic_notes, self._base
                self._refresh_address()
                self._restic_notes = restic_notes()
                self._record_notes = quarantine.node_attributes(RECORDS_NOTE, self.records)
                if (self._record_notes, self._restic_notes, self._base) != before:
                    on_change(self._description())
                await self._env.clock.sleep(self._env.until_tick(RECORDS_PERIOD_S))

        async def watch_host() -> None:
            while True:
                await self._env.clock.sleep(self._env.until_tick(NETWORK_PERIOD_S))
                if self._read_host_notes():
                    on_change(self._description())
                    await self._env.clock.sleep(HOST_PAUSE_S)

        network = watch_network(
            self._env, self._netproxy, self._network_notes, network_changed, on_poll
        )
        storage = self._storage.watch(self._storage_notes, storage_changed)
        watchers = [
            self._env.spawn("description/network", network),
            self._env.spawn("description/storage", storage),
            *reclaimer.start(disk_changed),
            self._env.spawn("description/records", watch_records()),
            self._env.spawn("description/host", watch_host()),
        ]
        if self._docker is not None:
            docker = watch_docker(self._env, self._docker, self._docker_notes, docker_changed)
            watchers.append(self._env.spawn("description/docker", docker))
        return watchers

    def _refresh_address(self) -> None:
        if self._base.mesh is not None:
            address = find_current_address(self._configured_address, self._managers)
            self._base = replace(self._base, address=address)

    def _read_host_notes(self) -> bool:
        """Read the machine's addresses and routes, and return whether they have changed."""
        before = self._host_notes
        if self._base.plane == "kernel":
            try:
                self._host_notes = host_notes()
            except OSError as error:
                log.warning("notes=incomplete why=%r", str(error))
        return self._host_notes != before

    def _description(self) -> NodeDescription:
        docker = self._docker_notes
        return replace(
            self._base,
            engines=(*self._base.engines, *docker.engines),
            attributes=(
                *self._base.attributes,
                *self._network_notes,
                *self._host_notes,
                *docker.notes,
                *self._storage_notes,
                *self._record_notes,
                *self._restic_notes,
                *self._reboot_notes,
            ),
            inventory=docker.inventory,
            disk_problem=self._disks.problem,
            disk_warning=self._disks.warning,
            is_engine_disk_full=self._disks.is_engine_disk_full,
        )


class StorageMonitor:
    """Monitors whether shared volumes are usable on this node.

    `why_not_ready` returns the reason they are unusable, or "". It may block indefinitely, which
    also counts as not ready. `pool` is the cluster's built-in storage.
    """

    def __init__(self, env: Env, why_not_ready: Callable[[], str], pool: PoolReconciler) -> None:
        self._env = env
        self._check_readiness = why_not_ready
        self._pool = pool
        self._work = BackgroundWork(env, "storage", 1)
        self._check: asyncio.Task[str] | None = None

    async def notes(self) -> Pairs:
        """Return the node's storage attributes."""
        if self._check is None:
            check = self._work.in_thread(self._check_readiness)
            self._check = self._work.spawn("storage/ready", check)
        try:
            await self._env.clock.within(STORAGE_DEADLINE_S, asyncio.wait((self._check,)))
        except TimeoutError:
            reason = f"no response within {STORAGE_DEADLINE_S:g} s"
        else:
            finished, self._check = self._check, None
            reason = finished.result()
            reason = reason and (self._pool.why_not_ready or reason)
        name = STORAGE_ATTRIBUTE + SHARED
        state = as_unavailable(name, reason) if reason else ((name, "ready"),)
        return (*self._pool.notes, *mount_notes(), *state)

    async def watch(self, previous: Pairs, on_change: Callable[[Pairs], None]) -> None:
        """Call `on_change` whenever the storage attributes change.

        `previous` holds the last known attributes.
        """
        while True:
            await self._env.clock.sleep(self._env.until_tick(STORAGE_PERIOD_S))
            notes = await self.notes()
            if notes != previous:
                log.info("storage=%s", notes[-1][1])
                previous = notes
                on_change(notes)


def restic_notes() -> Pairs:
    """Return the node attribute that reports whether restic is installed."""
    return ((RESTIC_ATTRIBUTE, RESTIC_INSTALLED if shutil.which("restic") else "not installed"),)


def host_notes() -> Pairs:
    """Return the node attributes that list the machine's addresses and routes. Raises OSError."""
    routes = hostnet.read_routes()
    used = hostnet.list_used_networks(routes)
    # The managers cannot derive these from `ROUTES_ATTRIBUTE`, whose ranges may be widened.
    conflicts = (
        (name, format_routes(hostnet.find_conflicts(routes, used, interface)))
        for name, interface in (
            (INGRESS_CONFLICTS_ATTRIBUTE, hostnet.INGRESS_INTERFACE),
            (EGRESS_CONFLICTS_ATTRIBUTE, hostnet.EGRESS_INTERFACE),
        )
    )
    ipv6 = format_addresses(hostnet.list_ipv6_addresses())
    return (
        (ADDRESSES_ATTRIBUTE, format_addresses(hostnet.list_addresses(routes))),
        *([(IPV6_ATTRIBUTE, ipv6)] if ipv6 else ()),
        (ROUTES_ATTRIBUTE, format_routes(used)),
        *((name, ranges) for name, ranges in conflicts if ranges),
    )


def mount_notes() -> Pairs:
    """Return the node attribute that lists network file systems, or () if there are none.

    Reading the mount table does not block on unresponsive file servers.
    """
    mounts = describe_mounts(MOUNT_TABLE.read_text(errors="replace"))
    return ((MOUNTS_ATTRIBUTE, mounts),) if mounts else ()


async def network_notes(env: Env, address: str) -> Pairs:
    """Query netproxy at `address` ("unix:/path") for its node attributes.

    Returns () if `address` is empty.
    """
    if not address:
        return ()
    deadline = env.now() + NETPROXY_TIMEOUT_S
    last_error = ""
    while (remaining_s := deadline - env.now()) > 0:
        channel = env.transport.channel(address)
        try:
            return await _query_netproxy(channel, remaining_s)
        except (CallError, Rejected) as error:
            last_error = str(error)
        finally:
            await channel.close()
        await env.clock.sleep(RETRY_DELAY_S)
    log.warning("notes=incomplete why=%r", last_error)
    text = f"unknown: netproxy did not respond within {NETPROXY_TIMEOUT_S:g} s of startup"
    return ((NETWORK_NOTE, text),)


async def watch_network(
    env: Env,
    address: str,
    previous: Pairs,
    on_change: Callable[[Pairs], None],
    on_poll: Callable[[str], None] = lambda failure: None,
) -> None:
    """Call `on_change` whenever the netproxy attributes change.

    `previous` holds the last known attributes. `on_poll` is called with the error of each poll, or
    with "" if it succeeded.
    """
    period_s = NETWORK_PERIOD_S
    while address:
        # Connecting costs several times as much as a call, so reuse the channel until a call fails.
        channel = env.transport.channel(address)
        try:
            while True:
                await env.clock.sleep(env.until_tick(period_s))
                notes = await _query_netproxy(channel, NETPROXY_TIMEOUT_S)
                period_s = NETWORK_PERIOD_S
                on_poll("")
                if notes != previous:
                    log.info("notes=changed")
                    previous = notes
                    on_change(notes)
        except (CallError, Rejected):
            period_s = RETRY_PERIOD_S
            on_poll("it does not respond")
        finally:
            await channel.close()


async def _query_netproxy(channel: Channel, deadline_s: float) -> Pairs:
    data = await channel.call(METHOD, codec.encode(GetAttributesRequest()), deadline_s=deadline_s)
    return codec.decode(GetAttributesResponse, data).attributes


async def docker_notes(engine: DockerEngine) -> DockerNotes:
    """Return the Docker engine's attributes, or else the reason why it does not respond."""
    try:
        notes = await engine.notes()
        return DockerNotes(engines=(DOCKER,), notes=notes, inventory=await engine.read_inventory())
    except Retryable as error:
        return DockerNotes(notes=unavailable_attributes(str(error)))


async def watch_docker(
    env: Env, engine: DockerEngine, previous: DockerNotes, on_change: Callable[[DockerNotes], None]
) -> None:
    """Call `on_change` whenever the Docker engine responds with new attributes.

    `previous` holds the last known attributes.
    """
    while True:
        period_s = DOCKER_PERIOD_S if previous.engines else RETRY_PERIOD_S
        due = env.now() + env.until_tick(period_s)
        await env.clock.sleep(env.until_tick(min(period_s, DEVICES_PERIOD_S)))
        while env.now() + DEVICES_PERIOD_S / 2 < due and not engine.devices.has_changed():
            await env.clock.sleep(env.until_tick(DEVICES_PERIOD_S))
        current = await docker_notes(engine)
        if current.engines and current != previous:
            log.info("docker=there notes=changed")
            previous = current
            on_change(current)
