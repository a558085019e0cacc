"""Rotates task logs and records their timestamps.

A dedicated thread does all log I/O except rotation, so that log readers do not block the event loop
or the engine's other work. A rotation can copy gigabytes, so it runs on a separate thread, and
other operations on the same task wait for it.

The files of all running tasks are polled together: ten times per second while any of them is new,
growing or being followed, and twice per second otherwise. inotify would avoid polling, but its
watches are limited per user.
"""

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
from skep.worker.engine.process.core.timeline import Entry, Timeline, Tracker

log = logging.getLogger(__name__)
T = TypeVar("T")

# Determines the precision of timestamps and the latency for followers.
POLL_INTERVAL_S = 0.1
# The polling interval after no activity for more than `ACTIVE_S`.
IDLE_PERIOD_S = 0.5
ACTIVE_S = 2.0
# More concurrent rotations would only contend for the disk.
ROTATIONS = 2
TIMES_SUFFIX = ".times"


class StreamFiles:
    """The log files and timeline of one stream of a task. Not thread-safe.

    `listeners` are called with each new timeline entry.
    """

    def __init__(self, live: Path, policy: LogPolicy) -> None:
        self.live = live
        self.policy = policy
        self.listeners: list[Callable[[Entry], None]] = []
        self.needs_rotation = False
        self._times = live.with_name(live.name + TIMES_SUFFIX)
        self._times_bytes = 0
        self._is_failing = False
        self.tracker: Tracker = timeline.resume_tracker(self.load())

    def load(self) -> Timeline:
        """Load the stream's timeline. If it is missing, start at the oldest retained byte."""
        data = b""
        # Limit the read, because a task may have replaced the file.
        with contextlib.suppress(OSError), logs.open_regular_file(self._times) as fd:
            data = os.pread(fd, 2 * timeline.TIMELINE_LIMIT_BYTES, 0)
        loaded = timeline.decode(data)
        is_intact = loaded is not None and len(data) % timeline.RECORD_BYTES == 0
        # A size of 0 causes a partially written file to be rewritten before the next entry is
        # added.
        self._times_bytes = len(data) if is_intact else 0
        if loaded is None:
            older_bytes = sum(size for _, size in self.list_rotated())
            loaded = Timeline(base=older_bytes, moved=older_bytes)
        return loaded

    def list_rotated(self) -> list[tuple[Path, int]]:
        """Return the rotated files and their sizes, newest first."""
        files = []
        for number in range(1, self.policy.max_files):
            path = logs.rotated_path(self.live, number)
            status = logs.stat_regular_file(path)
            if status is None:
                break
            files.append((path, status.st_size))
        return files

    def poll(self) -> bool:
        """Poll the active log file for new output, and return whether it changed."""
        status = logs.stat_regular_file(self.live)
        tracker = self.tracker
        if status is None or (
            (status.st_size, status.st_mtime_ns) == (tracker.size, tracker.changed_ns)
        ):
            return False
        try:
            entries = self._read_changes()
        except OSError:
            return False
        self._record(entries)
        self.needs_rotation = logs.is_over_limit(status, self.policy)
        return bool(entries)

    def rotate(self) -> None:
        """Rotate the active log file if it exceeds its size limit."""
        if not self.needs_rotation:
            return
        # The file may have grown since the last poll.
        self.poll()
        self.needs_rotation = False
        rotated = logs.rotate(self.live, self.policy)
        if rotated is not None:
            self._record(self.tracker.record_rotation(rotated.moved, rotated.removed))

    def remove_rotated(self) -> bool:
        """Remove the rotated files and return whether any data was removed.

        If the active log file exceeds its limit because a full disk prevents rotation, its older
        part is also dropped.
        """
        paths = list(self.live.parent.glob(f"{self.live.name}.[0-9]*"))
        for path in paths:
            path.unlink(missing_ok=True)
        self.poll()
        status = logs.stat_regular_file(self.live)
        if status is None or not logs.is_over_limit(status, self.policy):
            return bool(paths)
        self.needs_rotation = False
        rotated = logs.rotate(self.live, replace(self.policy, max_files=1))
        if rotated is not None:
            self._record(self.tracker.record_rotation(rotated.moved, rotated.removed))
        return bool(paths) or rotated is not None

    def _read_changes(self) -> list[Entry]:
        tracker = self.tracker
        with logs.open_regular_file(self.live) as fd:
            status = os.fstat(fd)
            tail_length = len(tracker.tail)
            is_same = os.pread(fd, tail_length, tracker.size - tail_length) == tracker.tail
            entries = tracker.observe(
                status.st_size, status.st_mtime_ns, time.time_ns(), is_same=is_same
            )
            new_tail_length = min(status.st_size, timeline.TAIL_BYTES)
            tracker.tail = os.pread(fd, new_tail_length, status.st_size - new_tail_length)
        return entries

    def _record(self, entries: list[Entry]) -> None:
        if not entries:
            return
        # Iterate over a copy, because readers may unsubscribe concurrently.
        for listener in tuple(self.listeners):
            for entry in entries:
                listener(entry)
        try:
            self._append(entries)
            self._is_failing = False
        except OSError as error:
            # On a full disk, the logs matter more than their timestamps.
            if not self._is_failing:
                log.warning(
                    "file=%s why=%s: log timestamps will be less precise", self._times, error
                )
            self._is_failing = True
            self._times_bytes = 0

    def _append(self, entries: list[Entry]) -> None:
        if not 0 < self._times_bytes <= timeline.TIMELINE_LIMIT_BYTES:
            self._rewrite(entries)
            return
        with logs.open_regular_file(self._times, os.O_WRONLY | os.O_APPEND) as fd:
            self._times_bytes += os.write(fd, timeline.encode(entries))

    def _rewrite(self, entries: list[Entry]) -> None:
        """Compact the timeline file.

        Entries are downsampled, and entries for deleted data are dropped.
        """
        loaded = self.load()
        for entry in entries:
            loaded.add(entry)
        loaded.forget_before(loaded.moved - sum(size for _, size in self.list_rotated()))
        capacity = timeline.TIMELINE_LIMIT_BYTES * 3 // 4 // timeline.RECORD_BYTES
        while len(loaded.walls) > capacity:
            loaded.thin()
        data = timeline.header() + timeline.encode(loaded.entries())
        temporary = self._times.with_name(self._times.name + ".new")
        with logs.open_regular_file(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as fd:
            written = os.write(fd, data)
        temporary.rename(self._times)
        self._times_bytes = written if written == len(data) else 0


@dataclass(eq=False)
class TaskFiles:
    """The stdout and stderr logs of a task."""

    streams: tuple[StreamFiles, ...]
    is_removed: bool = False
    followers: set[asyncio.Event] = field(default_factory=set)
    """One event for each reader, set when there may be more output."""
    free: asyncio.Event = field(default_factory=asyncio.Event)
    """Cleared while the files are being rotated."""

    def __post_init__(self) -> None:
        self.free.set()

    def wake(self) -> None:
        """Wake all followers. Must be called on the event loop."""
        for event in self.followers:
            event.set()


@dataclass(frozen=True, slots=True)
class LogDirectory:
    """The directory that holds a task's logs, and their retention policy."""

    path: Path
    policy: LogPolicy


class LogRotator:
    """Polls, timestamps and rotates task logs. Exited tasks are loaded on first read."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._running: dict[TaskId, LogDirectory] = {}
        self._tasks: dict[TaskId, TaskFiles] = {}
        self._poller: asyncio.Task[None] | None = None
        self._active_until = 0.0
        self._activity = asyncio.Event()
        self._executor = concurrent.futures.ThreadPoolExecutor(1, "process-logs")
        self._rotations: set[asyncio.Task[None]] = set()
        self._rotator = concurrent.futures.ThreadPoolExecutor(ROTATIONS, "process-rotate")

    def watch(self, task_id: TaskId, log_dir: LogDirectory) -> None:
        """Start polling the logs of a running task."""
        self._running[task_id] = log_dir
        self._stay_active()
        if self._poller is None:
            self._poller = self._env.spawn("engine-logs", self._poll_forever())

    def is_running(self, task_id: TaskId) -> bool:
        """Return whether a task is still running and may write more output."""
        return task_id in self._running

    def is_loaded(self, task_id: TaskId) -> bool:
        """Return whether a task's logs have been loaded."""
        return task_id in self._tasks

    async def finish(self, task_id: TaskId) -> None:
        """Record the remaining output of an exited task, and stop polling it."""
        log_dir = self._running.get(task_id)
        if log_dir is not None:
            task = await self.get_files(task_id, log_dir)
            # Do this last, so that followers receive the remaining output before the end of the
            # stream.
            self._running.pop(task_id, None)
            task.wake()

    async def forget(self, task_id: TaskId) -> None:
        """Release a task's log files before they are removed."""
        self._running.pop(task_id, None)
        task = self._tasks.pop(task_id, None)
        if task is not None:
            task.is_removed = True
            task.wake()
            # Wait until no thread is using the files.
            await self.use(task, int)

    async def remove_rotated(self, task_id: TaskId) -> bool:
        """Remove a running task's rotated files and return whether there were any.

        Raises OSError on failure.
        """
        task = self._tasks.get(task_id)
        if task is None or task_id not in self._running:
            return False
        is_removed = await self.use(task, _remove_rotated, task)
        task.wake()
        return bool(is_removed)

    async def get_files(self, task_id: TaskId, log_dir: LogDirectory) -> TaskFiles:
        """Load and poll a task's log files, and return them."""
        self._stay_active()
        if task_id not in self._tasks:
            loaded = await self.run(_load, log_dir)
            self._tasks.setdefault(task_id, loaded)
        task = self._tasks[task_id]
        self._handle_poll([task], await self.use(task, _poll, [task]))
        return task

    async def use(self, task: TaskFiles, work: Callable[..., T], *args: Any) -> T:
        """Run a function on the log thread, after any rotation of the task's files has finished."""
        while not task.free.is_set():
            await task.free.wait()
        return await self.run(work, *args)

    async def run(self, work: Callable[..., T], *args: Any) -> T:
        """Run a function on the log thread and return its result."""
        return await asyncio.get_running_loop().run_in_executor(self._executor, work, *args)

    def run_later(self, work: Callable[[], None]) -> None:
        """Schedule a function on the log thread. Do nothing if the rotator is closed."""
        with contextlib.suppress(RuntimeError):
            self._executor.submit(work)

    def close(self) -> None:
        """Stop polling and cancel pending rotations."""
        if self._poller is not None:
            self._poller.cancel()
        for rotation in self._rotations:
            rotation.cancel()
        self._executor.shutdown(wait=False)
        self._rotator.shutdown(wait=False, cancel_futures=True)

    def _stay_active(self) -> None:
        self._active_until = self._env.now() + ACTIVE_S
        self._activity.set()

    async def _poll_forever(self) -> None:
        while True:
            is_followed = any(task.followers for task in self._tasks.values())
            if is_followed or self._env.now() < self._active_until:
                await self._env.clock.sleep(POLL_INTERVAL_S)
            else:
                self._activity.clear()
                with contextlib.suppress(TimeoutError):
                    idle_s = self._env.until_tick(IDLE_PERIOD_S)
                    await self._env.clock.within(idle_s, self._activity.wait())
            for task_id, log_dir in tuple(self._running.items()):
                if task_id not in self._tasks:
                    await self.get_files(task_id, log_dir)
            running = [self._tasks[task_id] for task_id in self._running if task_id in self._tasks]
            if free := [task for task in running if task.free.is_set()]:
                self._handle_poll(free, await self.run(_poll, free))

    def _handle_poll(self, tasks: list[TaskFiles], changed: list[TaskFiles]) -> None:
        """Wake the log followers of tasks with new output, and start any pending rotations."""
        for task in changed:
            self._stay_active()
            task.wake()
        for task in tasks:
            if task.free.is_set() and any(stream.needs_rotation for stream in task.streams):
                task.free.clear()
                rotation = self._env.spawn("engine-logs-rotate", self._rotate(task))
                self._rotations.add(rotation)
                rotation.add_done_callback(self._rotations.discard)

    async def _rotate(self, task: TaskFiles) -> None:
        try:
            # Wait for queued work on the log thread, which may be using these files.
            await self.run(int)
            await asyncio.get_running_loop().run_in_executor(self._rotator, _rotate, task)
        finally:
            task.free.set()
            task.wake()


def _load(log_dir: LogDirectory) -> TaskFiles:
    return TaskFiles(
        tuple(StreamFiles(log_dir.path / name, log_dir.policy) for name in logs.STREAMS)
    )


def _rotate(task: TaskFiles) -> None:
    for stream in task.streams:
        stream.rotate()


def _remove_rotated(task: TaskFiles) -> bool:
    return any([stream.remove_rotated() for stream in task.streams])


def _poll(tasks: list[TaskFiles]) -> list[TaskFiles]:
    """Poll the tasks' log files and return the tasks that have new output."""
    # Use a list so that any() does not short-circuit before polling both streams.
    return [task for task in tasks if any([stream.poll() for stream in task.streams])]
