"""Reports a node's copies, and compares them with the leader's record before each task starts."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from dataclasses import dataclass

from skep.domain.base import Pairs, TaskId, replace
from skep.domain.devices import are_in_conflict
from skep.domain.hostpaths import PATH_ADVICE, find_path_uses
from skep.domain.messages.paths import PathProblem
from skep.domain.messages.session import ORPHANED, Assignment, NodeDirective
from skep.domain.options.items import VOLUME_NAME
from skep.domain.project import is_in_own_volume
from skep.domain.rows.copies import REPORTED_COPIES_LIMIT, CopyReport, CopyWriter, LocalCopy
from skep.domain.rows.nodes import Node
from skep.domain.rows.positions import HeldTask
from skep.domain.rows.states import TaskState, order
from skep.domain.spec.service import DOCKER
from skep.domain.spec.storage import Mount
from skep.domain.storage import (
    StorageKind,
    are_nested,
    forbids_overlap,
    is_directory_volume,
    list_copies,
    normalize_path,
    storage_of,
    writable_storage_of,
)
from skep.domain.volumes import slot_name_of
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env, Timer
from skep.worker.core.agent import AgentCore
from skep.worker.core.held_tasks import describe_task
from skep.worker.core.task import TaskMachine
from skep.worker.engine.protocol import ExistingState, RunningTask
from skep.worker.storage.core import copies as rules
from skep.worker.storage.core.copies import CopyStore
from skep.worker.volumes.inventory import Inventory, Unreadable

log = logging.getLogger(__name__)

# How often the copies that Skep uses are inspected, and how often all volumes are listed.
POLL_PERIOD_S, LIST_PERIOD_S = 5.0, 30.0
# Coalesces the reports of a node on which many tasks start at once.
REPORT_INTERVAL_S = 0.1
# A task waits for the report of its new volume, so a short report is followed by a shorter pause.
INTERVAL_PER_COPY_S = 0.002
# The leader waits 2.5 s for a probe. A task's exit is not held up for longer either.
DEADLINE_S = 2.0
_IMAGE_LIMIT = 255

ListRunning = Callable[[], Awaitable[Sequence[RunningTask]]]


@dataclass(frozen=True)
class StrayTasks:
    """Finds the tasks that still use storage or devices although nobody waits for them to stop.

    The managers and `skep.worker.core.start_blockers` order the tasks that they know. That leaves
    tasks that the managers have deleted or given up, tasks that the agent has lost from its state,
    and containers that a user has started again. The agent stops all of these, but that takes time.

    Methods return what to wait for, or "". `list_running` is None on a node without containers.
    """

    list_running: ListRunning | None = None
    core: Callable[[], AgentCore | None] = lambda: None

    async def find_before_start(self, assignment: Assignment) -> str:
        """Check the storage that a task writes to, unless it may overlap with its predecessor."""
        spec, task = assignment.spec, assignment.task
        writable, anonymous = writable_storage_of(spec), dict(task.volumes).values()
        if not (writable or anonymous) or not forbids_overlap(spec, (task,)):
            return ""
        return await self._find(
            lambda name: name in anonymous or any(storage.may_reach(name) for storage in writable)
        )

    async def find_device_holder(self, assignment: Assignment) -> str:
        """Check the devices that a task holds."""
        grants = assignment.task.devices
        for running in await self._list_strays() if grants else ():
            if are_in_conflict(grants, running.devices):
                return f"task {running.task_id[:12]} is still using the same device"
        return ""

    async def find_before_job(self, volume: str, device: str = "") -> str:
        """Check a volume that is about to be replaced, moved or deleted, and its host path."""
        core, names = self.core(), (volume, device) if device else (volume,)
        for machine in core.tasks if core else ():
            if _is_stray_process(machine) and _may_write(machine, names):
                return _describe_stray(machine.assignment.task.id)
        return await self._find(
            lambda name: are_nested(name, device) if device and name[0] == "/" else name == volume
        )

    async def _find(self, is_needed: Callable[[str], bool]) -> str:
        for running in await self._list_strays():
            if running.storage is None or any(map(is_needed, running.storage)):
                return _describe_stray(running.task_id)
        return ""

    async def _list_strays(self) -> list[RunningTask]:
        strays = []
        for running in await self.list_running() if self.list_running else ():
            core = self.core()
            machine = None if core is None else core.task(running.task_id)
            if machine is None or machine.is_finished or not machine.is_awaited:
                strays.append(running)
        return strays


def _is_stray_process(machine: TaskMachine) -> bool:
    """Return whether a task is a stray that `list_running` misses, because it has no container."""
    is_container = machine.assignment.spec.task.engine == DOCKER
    return machine.may_run and not (machine.is_awaited or is_container)


def _may_write(machine: TaskMachine, names: Collection[str]) -> bool:
    """Return whether a task may write to one of these volumes or host paths."""
    if machine.assignment.task.revision == ORPHANED:
        return True  # Its spec is unknown.
    writable = writable_storage_of(machine.assignment.spec)
    anonymous = dict(machine.status.volumes).values()
    return any(name in anonymous or any(s.may_reach(name) for s in writable) for name in names)


def _describe_stray(task_id: TaskId) -> str:
    return f"task {task_id[:12]} is still writing to the same storage"


class CopyBlocked(Retryable):
    """A task must wait for its storage. This does not count as a failure of the task."""


class CopyTracker:
    """The copies of all engines of a node.

    `node` returns the node as the leader knows it, `core` returns the agent's tasks, and `send`
    sends a report if there is a session.
    """

    def __init__(
        self,
        env: Env,
        stores: Mapping[str, CopyStore],
        node: Callable[[], Node],
        core: Callable[[], AgentCore | None],
        send: Callable[[CopyReport], None],
    ) -> None:
        self.inventories = {
            engine: Inventory(env, engine, store, self._list_running, self._report)
            for engine, store in stores.items()
        }
        self.strays = StrayTasks()
        self._env = env
        self._node = node
        self._core = core
        self._send = send
        self._listing_due = {engine: asyncio.Event() for engine in stores}
        self._unsent: set[str] = set()
        self._unlisted = set(stores)
        """The engines that have not been listed in this session."""
        self._timer: Timer | None = None
        self._watchers: list[asyncio.Task[None]] = []
        self._reported_blockers: dict[TaskId, str] = {}
        self._project_volumes: Collection[str] = ()

    def start(self) -> None:
        """Start watching the copies."""
        self._watchers = [
            self._env.spawn(f"copies/{engine}", self._watch(inventory))
            for engine, inventory in self.inventories.items()
        ]

    def stop(self) -> None:
        """Stop watching the copies."""
        for watcher in self._watchers:
            watcher.cancel()
        if self._timer is not None:
            self._timer.cancel()

    def open_session(self) -> None:
        """List and report all copies."""
        self._unlisted = set(self.inventories)
        for due in self._listing_due.values():
            due.set()

    def apply_directive(self, directive: NodeDirective) -> None:
        """Learn which of the node's volumes hold relative mounts, even if they have no tasks."""
        if directive.project_volumes != self._project_volumes:
            self._project_volumes = directive.project_volumes
            for due in self._listing_due.values():
                due.set()

    async def probe(self, names: Collection[str]) -> tuple[tuple[LocalCopy, ...], tuple[str, ...]]:
        """Return the volumes with these names, and the engines that could not be queried."""
        copies: list[LocalCopy] = []
        unavailable, deadline = [], self._env.now() + DEADLINE_S
        names = [name for name in names if VOLUME_NAME.fullmatch(name)]
        for engine, inventory in self.inventories.items() if names else ():
            try:
                remaining_s = max(0.0, deadline - self._env.now())
                copies += await self._env.clock.within(remaining_s, inventory.probe(names))
            except (Retryable, OSError):
                unavailable.append(engine)
        return tuple(copies), tuple(unavailable)

    async def probe_paths(self, paths: Collection[str]) -> dict[str, PathProblem]:
        """Return the problems of the host paths among `paths` that containers have used."""
        inventory = self.inventories.get(DOCKER)
        if inventory is None or not (used := inventory.known.keys() & paths):
            return {}

        async def scan() -> None:
            # Otherwise, an earlier report could undo the confirmation that follows this probe.
            with contextlib.suppress(Retryable, OSError):
                async with inventory.lock:
                    await inventory.scan(used)

        with contextlib.suppress(TimeoutError):
            scanning = asyncio.shield(self._env.spawn("copies/paths", scan()))
            await self._env.clock.within(DEADLINE_S, scanning)
        return {
            path: PathProblem(id=inventory.known[path].marker.id, reason=reason)
            for path in used
            if (reason := inventory.find_path_problem(path))
        }

    # ------------------------------------------------------------------------------------ tasks

    def list_last_writers(self) -> list[HeldTask]:
        """Return the task that last started with write access to each copy."""
        known = (copy for engine in self.inventories.values() for copy in engine.known.values())
        return [copy.last_task for copy in known if copy.last_task is not None]

    def find_blocker(self, assignment: Assignment) -> str:
        """Return why a task cannot start, according to the last scan, or "" if it can."""
        inventory = self._inventory_of(assignment)
        if inventory is None or not inventory.is_complete:
            return ""
        return _find_mismatch(inventory, assignment) or self._find_unrecorded(inventory, assignment)

    async def before_prepare(self, assignment: Assignment) -> None:
        """Verify a task's expected copies, and create the volumes that are not expected yet.

        Raises:
            CopyBlocked: An expected copy is missing, replaced or stale.
            Rejected: A deployer's task would use files that Skep does not know.
            Retryable, OSError: The engine or a disk failed.
        """
        if (inventory := self._inventory_of(assignment)) is None:
            return
        mounts = self._list_mounts(assignment)
        expected = {copy.name: copy for copy in assignment.copies}
        async with self._verify(inventory, assignment, mounts):
            for name, mount in mounts.items():
                on_disk, is_new = inventory.find(name), inventory.identify(name) is None
                is_unexpected = name not in expected
                if is_unexpected and on_disk is None:
                    await inventory.store.create(mount)
                    await inventory.scan((name,))
                elif is_unexpected and on_disk and is_new:
                    await _take_over(inventory, on_disk, assignment)
                await inventory.claim(name)
                if on_disk is None and is_in_own_volume(mount):
                    await inventory.protect(name)  # No other task can be using it yet.
            await self._protect(inventory, assignment.task.id)

    async def after_prepare(self, assignment: Assignment, anonymous: Pairs) -> None:
        """Give an ID to the copies that the engine has created. Raises as `before_prepare`."""
        retained = [name for _, name in anonymous if assignment.task.retains_volumes]
        inventory = self.inventories.get(assignment.spec.task.engine)
        if inventory is None or not (retained or self._inventory_of(assignment)):
            return
        paths = filter(rules.is_path, self._list_copies(assignment))
        names = (*self._list_mounts(assignment), *paths, *retained)
        if unclaimed := [name for name in names if inventory.identify(name) is None]:
            async with self._verify(inventory, assignment, unclaimed):
                for name in unclaimed:
                    await inventory.claim(name)

    async def before_start(self, assignment: Assignment) -> None:
        """Verify a task's copies, and record it as their writer. Raises as `before_prepare`."""
        for find in (self.strays.find_before_start, self.strays.find_device_holder):
            if reason := await find(assignment):
                raise CopyBlocked(reason)
        if (inventory := self._inventory_of(assignment)) is None:
            return
        copies = self._list_copies(assignment)
        written = [name for name in copies if copies[name] and not rules.is_path(name)]
        await _check_foreign_writers(inventory, written, assignment.task.name)
        async with self._verify(inventory, assignment, copies):
            for name in copies:
                await inventory.claim(name)
            if reason := self._find_unrecorded(inventory, assignment):
                raise CopyBlocked(reason)
            for expected in assignment.copies:
                copy = inventory.copies[expected.name]
                known = inventory.known.get(expected.name)
                if copy.live_directory and known and set(known.writers) - {assignment.task.id}:
                    raise CopyBlocked(f"a task is still writing to {copy.live_directory}")
                if expected.name in written:
                    await _add_writer(inventory, expected.name, assignment)
            for path in filter(inventory.find, self._list_paths(assignment)):
                marker = await inventory.claim(path)
                assert marker is not None, path
                last_task = _describe_writer(assignment) if path in copies else None
                await inventory.write(path, marker, writers=(), last_task=last_task)

    async def after_exit(self, task_id: TaskId, *, should_wait: bool = True) -> None:
        """Record that a task no longer writes, so that its copies may be moved from now on."""
        self._reported_blockers.pop(task_id, None)
        for inventory in self.inventories.values():
            if names := [n for n, known in inventory.known.items() if task_id in known.writers]:
                work = self._env.spawn("copies/release", self._release(inventory, names, task_id))
                if should_wait:
                    with contextlib.suppress(TimeoutError):
                        await self._env.clock.within(DEADLINE_S, asyncio.shield(work))

    async def _release(self, inventory: Inventory, names: Iterable[str], task_id: TaskId) -> None:
        async with inventory.lock:
            for name in names:
                await inventory.release(name, (task_id,))
            await self._protect(inventory)

    async def _protect(self, inventory: Inventory, caller: TaskId | None = None) -> None:
        """Protect relative mounts from prunes, unless another task is setting them up."""
        if (core := self._core()) is None:
            return
        names, busy, waiting = set(self._project_volumes), set[str](), set[TaskId]()
        for task in core.tasks:
            mounts, state = task.assignment.spec.task.run.mounts, task.status.state
            names.update(mount.source for mount in mounts if is_in_own_volume(mount))
            if task.assignment.task.id == caller:
                continue
            if state in (TaskState.PREPARING, TaskState.STARTING):
                busy.update(mount.source for mount in mounts)
            elif state is TaskState.READY:
                waiting.add(task.assignment.task.id)
        for name in sorted(names - busy):
            try:
                await inventory.protect(name, waiting)
            except (Retryable, OSError) as error:
                log.warning("copy=%s protected=no why=%s", name, error)

    @contextlib.asynccontextmanager
    async def _verify(
        self, inventory: Inventory, assignment: Assignment, names: Iterable[str]
    ) -> AsyncIterator[None]:
        """Scan a task's copies, and hold the lock if they are as expected."""
        expected = [copy.name for copy in assignment.copies]
        try:
            async with inventory.lock:
                await inventory.scan({*names, *expected, *self._list_paths(assignment)})
                for name in expected:
                    inventory.find(name)
                self._forget_accepted(inventory, assignment)
                reason = self._find_path_problem(inventory, assignment)
                if reason := reason or _find_mismatch(inventory, assignment):
                    if self._reported_blockers.get(assignment.task.id) != reason:
                        self._reported_blockers[assignment.task.id] = reason
                        self._report(inventory.engine)
                    raise CopyBlocked(reason)
                yield
        except Unreadable as error:
            raise CopyBlocked(str(error)) from None
        except OSError as error:
            raise CopyBlocked(f"cannot record the identity of its storage: {error}") from None

    def _inventory_of(self, assignment: Assignment) -> Inventory | None:
        """Return the inventory of a task's engine, or None if the task has no storage."""
        if assignment.copies or assignment.task.volumes or storage_of(assignment.spec):
            return self.inventories.get(assignment.spec.task.engine)
        return None

    def _list_copies(self, assignment: Assignment) -> dict[str, bool]:
        return list_copies(assignment.spec, assignment.task, assignment.stack, self._node())

    def _list_mounts(self, assignment: Assignment) -> dict[str, Mount]:
        """Return the volumes that a task marks as used by Skep, including exempt volumes."""
        spec, task, mounts = assignment.spec, assignment.task, {}
        for storage in storage_of(spec):
            if storage.kind is StorageKind.LOCAL and is_directory_volume(storage.mount):
                name = slot_name_of(storage.mount, spec, task, assignment.stack, self._node())
                if VOLUME_NAME.fullmatch(name):
                    mounts[name] = replace(storage.mount, source=name)
        return mounts

    def _list_paths(self, assignment: Assignment) -> list[str]:
        """Return the host paths that a task waits for: its data, and what a deploy has checked."""
        spec, checked = assignment.spec, {row.path for row in assignment.host_paths}
        paths = set(filter(rules.is_path, self._list_copies(assignment)))
        for use in find_path_uses(spec) if checked else ():
            if use.mount and use.is_awaited and use.path in checked:
                mount = replace(use.mount, source=use.path)
                paths.add(
                    slot_name_of(mount, spec, assignment.task, assignment.stack, self._node())
                )
        return sorted(map(normalize_path, filter(None, paths)))

    def _forget_accepted(self, inventory: Inventory, assignment: Assignment) -> None:
        """Forget the host paths that a user has accepted as they are now.

        A deploy names their records, and a recovery expects them without an ID. If no deploy checks
        a path, nothing could confirm it for its first writer, which therefore does not wait.
        """
        accepted = {id_ for row in assignment.host_paths for id_ in row.accepted_ids}
        checked = {row.path for row in assignment.host_paths}
        expected = {copy.name: copy.id for copy in assignment.copies}
        for path in self._list_paths(assignment):
            if not expected.get(path) and (known := inventory.known.get(path)):
                is_data = path in self._list_copies(assignment)
                is_free = is_data and (path in expected or path not in checked)
                if known.marker.id in accepted or (is_free and inventory.find_path_problem(path)):
                    inventory.forget(path)

    def _find_path_problem(self, inventory: Inventory, assignment: Assignment) -> str:
        for path in self._list_paths(assignment):
            if reason := inventory.find_path_problem(path):
                return f"waiting for bind mount {path}, because {reason}; {PATH_ADVICE}"
        return ""

    def _find_unrecorded(self, inventory: Inventory, assignment: Assignment) -> str:
        recorded = {copy.name for copy in assignment.copies if copy.id}
        for name in self._list_copies(assignment):
            if name not in recorded and (copy := inventory.copies.get(name)) and copy.id:
                return f"waiting for the managers to record {rules.describe_name(name)}"
        return ""

    def _list_running(self) -> set[TaskId]:
        """Return the tasks that may have a process."""
        if (core := self._core()) is None:
            return set()
        orphans = (task.task_id for task in core.orphans if task.state is ExistingState.RUNNING)
        return {*orphans, *(task.assignment.task.id for task in core.tasks if task.may_run)}

    # ---------------------------------------------------------------------------------- reports

    async def _watch(self, inventory: Inventory) -> None:
        due, listed_at, last_error = self._listing_due[inventory.engine], self._env.now(), ""
        while True:
            with contextlib.suppress(TimeoutError):
                await self._env.clock.within(POLL_PERIOD_S, due.wait())
            due.clear()
            is_first = inventory.engine in self._unlisted
            is_complete = is_first or self._env.now() >= listed_at + LIST_PERIOD_S
            try:
                async with inventory.lock:
                    await self._poll(inventory, is_complete=is_complete)
                    await self._protect(inventory)
            except (Retryable, OSError) as error:
                if str(error) != last_error:
                    log.warning("engine=%s copies=unknown why=%s", inventory.engine, error)
                last_error = str(error)
                continue
            if is_complete:
                listed_at, last_error = self._env.now(), ""
            if is_first:
                self._unlisted.discard(inventory.engine)
                self._report(inventory.engine)

    async def _poll(self, inventory: Inventory, *, is_complete: bool) -> None:
        if (core := self._core()) is None:
            return  # The agent opens a session once it has recovered its tasks.
        running = self._list_running() if inventory.known else set()
        for name, known in tuple(inventory.known.items()):
            await inventory.release(name, set(known.writers) - running)
        # No writers are recorded for host paths.
        tasks = [
            (
                task,
                self._list_copies(task.assignment)
                | dict.fromkeys(self._list_paths(task.assignment), False),
            )
            for task in core.tasks
            if not task.is_finished and self._inventory_of(task.assignment) is inventory
        ]
        names = {*inventory.known, *(name for _, copies in tasks for name in copies)}
        if names or is_complete:
            await inventory.scan(names, is_complete=is_complete)
        # The engine creates some copies when it starts a task, and others are retained only later.
        for task, copies in tasks:
            expected = {copy.name: copy.id for copy in task.assignment.copies}
            for name in copies if order(task.status.state) >= order(TaskState.READY) else ():
                copy = inventory.copies.get(name)
                is_writer = copies[name] and task.status.state is TaskState.RUNNING
                with contextlib.suppress(Unreadable):
                    if copy and not (copy.id or expected.get(name) or inventory.awaits_disk(name)):
                        await inventory.claim(name)
                    elif is_writer and copy and copy.id == expected.get(name):
                        await _add_writer(inventory, name, task.assignment, is_new=False)

    def _report(self, engine: str) -> None:
        self._unsent.add(engine)
        if self._timer is None:
            self._timer = self._env.clock.call_at(self._env.now(), self._flush)

    def _flush(self) -> None:
        unsent, self._unsent, self._timer = self._unsent - self._unlisted, set(), None
        for inventory in (self.inventories[engine] for engine in sorted(unsent)):
            copies = tuple(copy for _, copy in sorted(inventory.copies.items()))
            if len(copies) > REPORTED_COPIES_LIMIT:
                log.error("engine=%s copies=%d why=too many", inventory.engine, len(copies))
            elif inventory.is_complete:
                self._send(CopyReport(engine=inventory.engine, copies=copies))
        if unsent:
            count = 1 + sum(len(self.inventories[engine].copies) for engine in unsent)
            pause_s = min(REPORT_INTERVAL_S, count * INTERVAL_PER_COPY_S)
            self._timer = self._env.clock.call_at(self._env.now() + pause_s, self._flush)


def _find_mismatch(inventory: Inventory, assignment: Assignment) -> str:
    reasons = (rules.find_mismatch(c, inventory.copies.get(c.name)) for c in assignment.copies)
    return next(filter(None, reasons), "")


async def _check_foreign_writers(
    inventory: Inventory, names: Iterable[str], task_name: str
) -> None:
    """Raise CopyBlocked if a container that is not a known task can write to one of these volumes.

    The files on a server are often shared on purpose.
    """
    names = [name for name in names if not ((c := inventory.copies.get(name)) and c.is_remote)]
    mounts = await inventory.store.list_foreign_mounts(names) if names else ()
    for name in names:
        copy = inventory.copies.get(name) or LocalCopy(name=name, engine=inventory.engine)
        if reason := rules.find_foreign_writer(mounts, copy, task_name):
            raise CopyBlocked(reason)


async def _take_over(
    inventory: Inventory, on_disk: rules.FoundCopy, assignment: Assignment
) -> None:
    """Claim a volume that no deploy has seen, as on a new node, if that is safe."""
    # The engine applies its own rules to volumes with a device or a plugin.
    if on_disk.is_empty or on_disk.is_external:
        return
    if not assignment.principal.is_admin:
        raise Rejected(
            f"volume {on_disk.name} already has files on this node that Skep does not know, which "
            "only admins may adopt; use a different volume name, or ask an admin"
        )
    mounts = await inventory.store.list_foreign_mounts((on_disk.name,))
    if reason := rules.find_foreign_use(mounts, on_disk.name):
        raise CopyBlocked(reason)
    await inventory.write(on_disk.name, replace(await inventory.renew(on_disk), is_adopted=True))


async def _add_writer(
    inventory: Inventory, name: str, assignment: Assignment, *, is_new: bool = True
) -> None:
    task, known, on_disk = assignment.task, inventory.known.get(name), inventory.find(name)
    if on_disk is None:
        return
    if not is_new and known and (task.id in known.writers or inventory.copies[name].live_directory):
        return
    marker = await inventory.claim(name)
    assert marker is not None, name
    if task.origin is None:
        writer = CopyWriter(
            service_id=task.service_id,
            service_name=task.service_name,
            revision=task.revision,
            image=assignment.spec.task.run.image[:_IMAGE_LIMIT],
        )
        marker = replace(marker, last_writer=writer)
    others: tuple[TaskId, ...] = ()
    if known is not None and known.marker.id == marker.id:
        others = tuple(task_id for task_id in known.writers if task_id != task.id)
    last_task = _describe_writer(assignment)
    recorded = (copy.starts for copy in assignment.copies if copy.name == name)
    starts = max((marker.starts or 0, *recorded)) + 1
    marker = replace(rules.bind(marker, on_disk), starts=starts, handover=None)
    await inventory.write(name, marker, writers=(*others, task.id), last_task=last_task)


def _describe_writer(assignment: Assignment) -> HeldTask | None:
    """Return a task as a `KnownCopy.last_task`, or None if it is not a regular task."""
    return None if assignment.task.origin or assignment.task.is_extra else describe_task(assignment)
