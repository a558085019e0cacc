"""Rotates tasks' output, and records when it was written.

One thread does everything with these files except rotations, so that readers of logs delay neither
the loop nor the engine's other work. A rotation may copy gigabytes, so it has another thread, and
whatever concerns the same task waits for it.

The files of all running tasks are checked together, ten times a second while any of them is new,
grows or is followed, else twice a second. inotify would save that, but its watches are limited per
user."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from skep.domain.base import TaskId, replace
from skep.domain.spec.service import LogPolicy
from skep.runtime.env import Env
from skep.worker.engine.process.adapters import logs
from skep.worker.engine.process.core import timeline
from skep.worker.engine.process.core.timeline import Note, Timeline, Tracker

log = logging.getLogger(__name__)
T = TypeVar("T")

# The precision of lines' times, and the delay of lines for followers.
LOOK_PERIOD_S = 0.1
# The same for the first lines after a pause of more than `ACTIVE_S`.
IDLE_PERIOD_S = 0.5
ACTIVE_S = 2.0
# More would only compete for the disk.
ROTATIONS = 2
TIMES_SUFFIX = ".times"


class StreamFiles:
    """The files of one stream of a task, with notes of their times. One thread uses it at a time.
    `listeners` are called with each note. It `is_due` to be rotated."""

    def __init__(self, live: Path, policy: LogPolicy) -> None:
        self.live = live
        self.policy = policy
        self.listeners: list[Callable[[Note], None]] = []
        self.is_due = False
        self._times = live.with_name(live.name + TIMES_SUFFIX)
        self._times_bytes = 0
        self._is_failing = False
        self.tracker: Tracker = timeline.tracker(self.load())

    def load(self) -> Timeline:
        """The stream's timeline on disk. A missing one begins with the oldest byte kept."""
        data = b""
        # The size is limited, since a task may have replaced the file.
        with contextlib.suppress(OSError), logs.opened(self._times) as fd:
            data = os.pread(fd, 2 * timeline.TIMELINE_LIMIT_BYTES, 0)
        line = timeline.decode(data)
        is_whole = line is not None and len(data) % timeline.RECORD_BYTES == 0
        # 0 has a torn file rewritten before the next note.
        self._times_bytes = len(data) if is_whole else 0
        if line is None:
            older_bytes = sum(size for _, size in self.older())
            line = Timeline(base=older_bytes, moved=older_bytes)
        return line

    def older(self) -> list[tuple[Path, int]]:
        """The older files with their sizes, newest first."""
        found = []
        for number in range(1, self.policy.max_files):
            path = logs.older(self.live, number)
            status = logs.look(path)
            if status is None:
                break
            found.append((path, status.st_size))
        return found

    def look(self) -> bool:
        """Record the growth of the live file. Returns whether it has changed."""
        status = logs.look(self.live)
        tracker = self.tracker
        if status is None or (
            (status.st_size, status.st_mtime_ns) == (tracker.size, tracker.changed_ns)
        ):
            return False
        try:
            notes = self._looked()
        except OSError:
            return False
        self._keep(notes)
        self.is_due = logs.is_over_limit(status, self.policy)
        return bool(notes)

    def rotate(self) -> None:
        """Rotate the live file if it is due."""
        if not self.is_due:
            return
        # It may have grown since.
        self.look()
        self.is_due = False
        rotated = logs.rotate(self.live, self.policy)
        if rotated is not None:
            self._keep(self.tracker.rotated(rotated.moved, rotated.removed))

    def remove_rotated(self) -> bool:
        """Remove the older files, and return whether there were any. A live file over its limit,
        which a full disk keeps from being rotated, loses its older part."""
        paths = list(self.live.parent.glob(f"{self.live.name}.[0-9]*"))
        for path in paths:
            path.unlink(missing_ok=True)
        self.look()
        status = logs.look(self.live)
        if status is None or not logs.is_over_limit(status, self.policy):
            return bool(paths)
        self.is_due = False
        rotated = logs.rotate(self.live, replace(self.policy, max_files=1))
        if rotated is not None:
            self._keep(self.tracker.rotated(rotated.moved, rotated.removed))
        return bool(paths) or rotated is not None

    def _looked(self) -> list[Note]:
        tracker = self.tracker
        with logs.opened(self.live) as fd:
            status = os.fstat(fd)
            known = len(tracker.tail)
            is_same = os.pread(fd, known, tracker.size - known) == tracker.tail
            notes = tracker.looked(
                status.st_size, status.st_mtime_ns, time.time_ns(), is_same=is_same
            )
            kept = min(status.st_size, timeline.TAIL_BYTES)
            tracker.tail = os.pread(fd, kept, status.st_size - kept)
        return notes

    def _keep(self, notes: list[Note]) -> None:
        if not notes:
            return
        # Readers may leave meanwhile.
        for listener in tuple(self.listeners):
            for note in notes:
                listener(note)
        try:
            self._append(notes)
            self._is_failing = False
        except OSError as error:
            # On a full disk, output matters more than its times.
            if not self._is_failing:
                log.warning("file=%s why=%s: lines will have coarse times", self._times, error)
            self._is_failing = True
            self._times_bytes = 0

    def _append(self, notes: list[Note]) -> None:
        if not 0 < self._times_bytes <= timeline.TIMELINE_LIMIT_BYTES:
            self._rewrite(notes)
            return
        with logs.opened(self._times, os.O_WRONLY | os.O_APPEND) as fd:
            self._times_bytes += os.write(fd, timeline.encode(notes))

    def _rewrite(self, notes: list[Note]) -> None:
        """Replace the file by one with fewer marks, and none for dropped bytes."""
        line = self.load()
        for note in notes:
            line.add(note)
        line.forget_before(line.moved - sum(size for _, size in self.older()))
        room = timeline.TIMELINE_LIMIT_BYTES * 3 // 4 // timeline.RECORD_BYTES
        while len(line.walls) > room:
            line.thin()
        data = timeline.header() + timeline.encode(line.notes())
        temporary = self._times.with_name(self._times.name + ".new")
        with logs.opened(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as fd:
            written = os.write(fd, data)
        temporary.rename(self._times)
        self._times_bytes = written if written == len(data) else 0


@dataclass(eq=False)
class TaskFiles:
    """Both streams of a task. `followers` wait for more of them. They aren't `free` while they are
    rotated."""

    streams: tuple[StreamFiles, ...]
    is_removed: bool = False
    followers: set[asyncio.Event] = field(default_factory=set)
    free: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self) -> None:
        self.free.set()

    def wake(self) -> None:
        """Wake the followers; on the loop."""
        for event in self.followers:
            event.set()


@dataclass(frozen=True, slots=True)
class Place:
    """The folder of a task's output, and how much of it is kept."""

    folder: Path
    policy: LogPolicy


class LogKeeper:
    """See the module. Ended tasks are loaded when they are first read."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._running: dict[TaskId, Place] = {}
        self._tasks: dict[TaskId, TaskFiles] = {}
        self._keeping: asyncio.Task[None] | None = None
        self._active_until = 0.0
        self._activity = asyncio.Event()
        self._executor = concurrent.futures.ThreadPoolExecutor(1, "process-logs")
        self._rotations: set[asyncio.Task[None]] = set()
        self._rotator = concurrent.futures.ThreadPoolExecutor(ROTATIONS, "process-rotate")

    def watch(self, task_id: TaskId, place: Place) -> None:
        """Keep the output of a running task until it has ended."""
        self._running[task_id] = place
        self._stay_active()
        if self._keeping is None:
            self._keeping = self._env.spawn("engine-logs", self._keep())

    def is_running(self, task_id: TaskId) -> bool:
        """Whether a task may write more output."""
        return task_id in self._running

    def is_read(self, task_id: TaskId) -> bool:
        """Whether a task's output has been read."""
        return task_id in self._tasks

    async def ended(self, task_id: TaskId) -> None:
        """Read the rest of an ended task's output."""
        place = self._running.get(task_id)
        if place is not None:
            task = await self.task(task_id, place)
            # Only now, so that followers get the rest before they get the end.
            self._running.pop(task_id, None)
            task.wake()

    async def forget(self, task_id: TaskId) -> None:
        """Let go of a task's files, which are about to be removed."""
        self._running.pop(task_id, None)
        task = self._tasks.pop(task_id, None)
        if task is not None:
            task.is_removed = True
            task.wake()
            # Wait until no thread uses them.
            await self.use(task, int)

    async def remove_rotated(self, task_id: TaskId) -> bool:
        """Remove a running task's rotated files; return whether there were any. Raises OSError."""
        task = self._tasks.get(task_id)
        if task is None or task_id not in self._running:
            return False
        is_removed = await self.use(task, _remove_rotated, task)
        task.wake()
        return bool(is_removed)

    async def task(self, task_id: TaskId, place: Place) -> TaskFiles:
        """A task's output as of now."""
        self._stay_active()
        if task_id not in self._tasks:
            loaded = await self.run(_load, place)
            self._tasks.setdefault(task_id, loaded)
        task = self._tasks[task_id]
        self._looked([task], await self.use(task, _look, [task]))
        return task

    async def use(self, task: TaskFiles, work: Callable[..., T], *args: Any) -> T:
        """Do something with a task's files in the keeper's thread."""
        while not task.free.is_set():
            await task.free.wait()
        return await self.run(work, *args)

    async def run(self, work: Callable[..., T], *args: Any) -> T:
        """Do something in the keeper's thread."""
        return await asyncio.get_running_loop().run_in_executor(self._executor, work, *args)

    def run_later(self, work: Callable[[], None]) -> None:
        """Have something done in the keeper's thread, unless it is closed."""
        with contextlib.suppress(RuntimeError):
            self._executor.submit(work)

    def close(self) -> None:
        """Stop."""
        if self._keeping is not None:
            self._keeping.cancel()
        for rotation in self._rotations:
            rotation.cancel()
        self._executor.shutdown(wait=False)
        self._rotator.shutdown(wait=False, cancel_futures=True)

    def _stay_active(self) -> None:
        self._active_until = self._env.now() + ACTIVE_S
        self._activity.set()

    async def _keep(self) -> None:
        while True:
            is_followed = any(task.followers for task in self._tasks.values())
            if is_followed or self._env.now() < self._active_until:
                await self._env.clock.sleep(LOOK_PERIOD_S)
            else:
                self._activity.clear()
                with contextlib.suppress(TimeoutError):
                    idle_s = self._env.until_tick(IDLE_PERIOD_S)
                    await self._env.clock.within(idle_s, self._activity.wait())
            for task_id, place in tuple(self._running.items()):
                if task_id not in self._tasks:
                    await self.task(task_id, place)
            running = [self._tasks[task_id] for task_id in self._running if task_id in self._tasks]
            if free := [task for task in running if task.free.is_set()]:
                self._looked(free, await self.run(_look, free))

    def _looked(self, tasks: list[TaskFiles], changed: list[TaskFiles]) -> None:
        """Report changed files to followers, and rotate those that are due."""
        for task in changed:
            self._stay_active()
            task.wake()
        for task in tasks:
            if task.free.is_set() and any(stream.is_due for stream in task.streams):
                task.free.clear()
                rotation = self._env.spawn("engine-logs-rotate", self._rotate(task))
                self._rotations.add(rotation)
                rotation.add_done_callback(self._rotations.discard)

    async def _rotate(self, task: TaskFiles) -> None:
        try:
            # The keeper's thread may still have something to do with these files.
            await self.run(int)
            await asyncio.get_running_loop().run_in_executor(self._rotator, _rotate, task)
        finally:
            task.free.set()
            task.wake()


def _load(place: Place) -> TaskFiles:
    return TaskFiles(tuple(StreamFiles(place.folder / name, place.policy) for name in logs.STREAMS))


def _rotate(task: TaskFiles) -> None:
    for stream in task.streams:
        stream.rotate()


def _remove_rotated(task: TaskFiles) -> bool:
    return any([stream.remove_rotated() for stream in task.streams])


def _look(tasks: list[TaskFiles]) -> list[TaskFiles]:
    """Look at some tasks' files. Returns the tasks whose output has grown."""
    # The list makes sure that both streams are looked at.
    return [task for task in tasks if any([stream.look() for stream in task.streams])]
