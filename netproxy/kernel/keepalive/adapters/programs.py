"""Attaches the programs that follow HTTP/1.1 connections, in the namespace of every task.

They keep running while netproxy restarts, and the next process adopts their maps.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
from collections.abc import Callable, Iterable, Mapping, Set
from functools import partial

from skep.domain.base import TaskId
from skep.netproxy.kernel.bpf.adapters import classifier
from skep.netproxy.kernel.bpf.adapters.bpf import VerifierError
from skep.netproxy.kernel.bpf.adapters.classifier import Direction, Filter, Position
from skep.netproxy.kernel.bpf.adapters.collection import Collection, Maps
from skep.netproxy.kernel.core.attached import AttachedTask
from skep.netproxy.kernel.keepalive.core.grammar import build_table
from skep.netproxy.kernel.keepalive.core.programs import GRAMMAR, MAPS, Program, build, name_of
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.linux.netlink import Netlink
from skep.netproxy.linux.netns import run_inside
from skep.runtime.env import Env

log = logging.getLogger(__name__)

COLLECTION = Collection(MAPS, build, name_of, Program.REQUESTS)
# By then, all nodes and DNS caches know of the withdrawal. A client that still connects uses the
# task's own address or a test address, so it would only come back.
EXEMPT_AFTER_S = 30.0
# `return_path` may translate ports, so these programs run on the task's side of it.
_PRIORITIES = {Direction.IN: classifier.PRIORITY + 1, Direction.OUT: classifier.PRIORITY - 1}


def create_maps(stack: contextlib.ExitStack) -> Maps[Program]:
    """Create the maps, and fill in the grammar. Raises OSError."""
    maps = COLLECTION.create_maps(stack)
    maps.by_name[GRAMMAR].update([(bytes(4), build_table())])
    return maps


class KeepAlivePrograms:
    """The programs that all of a node's tasks share, loaded on first use. All methods block."""

    def __init__(self) -> None:
        self._opened = contextlib.ExitStack()
        self._maps: Maps[Program] | None = None
        self._loaded: dict[Program, int | OSError] = {}

    def attach(self, task: AttachedTask, responses: Program, tasks: Iterable[AttachedTask]) -> None:
        """Attach `REQUESTS` and `responses` to the interfaces of one of `tasks`. Raises OSError."""
        maps = self._maps = self._maps or self._adopt(tasks) or create_maps(self._opened)
        programs = {Direction.OUT: responses, Direction.IN: Program.REQUESTS}
        fds = {program: self._load(maps, program) for program in programs.values()}

        def attach_all() -> None:
            with Netlink() as netlink:
                for index in _find_indexes(netlink, task):
                    for side, program in programs.items():
                        position = Position(index, side, _PRIORITIES[side])
                        classifier.attach_at(netlink, position, fds[program], name_of(program))

        run_inside(task.scope.path, attach_all)

    def close(self) -> None:
        """Close the descriptors. Attached programs keep running."""
        self._opened.close()

    def _adopt(self, tasks: Iterable[AttachedTask]) -> Maps[Program] | None:
        for task in tasks:
            with contextlib.suppress(FileNotFoundError):
                filters = run_inside(task.scope.path, partial(_list_filters, task))
                if maps := COLLECTION.adopt_maps(filters, self._opened):
                    return maps
        return None

    def _load(self, maps: Maps[Program], program: Program) -> int:
        """Return a program's descriptor. A rejection is final, because verification is costly."""
        if program not in self._loaded:
            try:
                fd = self._loaded[program] = maps.load(program)
                self._opened.callback(os.close, fd)
            except VerifierError as error:
                self._loaded[program] = error
        if isinstance(result := self._loaded[program], OSError):
            raise result.with_traceback(None)
        return result


def _find_indexes(netlink: Netlink, task: AttachedTask) -> list[int]:
    """Return the indexes of a task's interfaces, except for any that it has removed."""
    indexes = (messages.index_named(netlink, link.interface) for link in task.links)
    return list(filter(None, indexes))


def _list_filters(task: AttachedTask) -> list[Filter]:
    with Netlink() as netlink:
        indexes, priority = _find_indexes(netlink, task), _PRIORITIES[Direction.IN]
        return [item for at in indexes for item in classifier.list_filters(netlink, at, priority)]


class KeepAliveTasks:
    """Keeps the right programs on each task, without delaying the data plane.

    `tasks` returns the attached tasks. A failure only leaves clients on their connections.
    """

    def __init__(self, env: Env, tasks: Callable[[], Mapping[TaskId, AttachedTask]]) -> None:
        self._env = env
        self._tasks = tasks
        self._programs = KeepAlivePrograms()
        self._withdrawn_at: dict[TaskId, float] = {}
        self._attached: dict[TaskId, Program] = {}
        self._changed = asyncio.Event()

    def on_attached(self, task_id: TaskId) -> None:
        """Start following the connections of a task whose interfaces may be new."""
        self._attached.pop(task_id, None)
        self._changed.set()

    def set_withdrawn(self, task_ids: Set[TaskId]) -> None:
        """Replace the set of tasks that have lost their traffic."""
        if task_ids != self._withdrawn_at.keys():
            now = self._env.now()
            self._withdrawn_at = {key: self._withdrawn_at.get(key, now) for key in task_ids}
            self._changed.set()

    async def run(self) -> None:
        """Attach and replace programs until canceled."""
        try:
            while True:
                self._changed.clear()
                due_at = await self._reconcile()
                with contextlib.suppress(TimeoutError):
                    await self._wait(due_at)
        finally:
            self._programs.close()

    async def _wait(self, due_at: float) -> None:
        if due_at == math.inf:
            await self._changed.wait()
        else:
            await self._env.clock.within(max(due_at - self._env.now(), 0.0), self._changed.wait())

    async def _reconcile(self) -> float:
        """Update the namespaces, and return when the next one is due for `CLOSING_EARLIER`."""
        due_at, tasks = math.inf, dict(self._tasks())
        self._attached = {key: item for key, item in self._attached.items() if key in tasks}
        for task_id, task in tasks.items():
            program = Program.RESPONSES
            if (since := self._withdrawn_at.get(task_id)) is not None:
                program = Program.CLOSING_EARLIER
                if self._env.now() < since + EXEMPT_AFTER_S:
                    program, due_at = Program.CLOSING, min(due_at, since + EXEMPT_AFTER_S)
            if self._attached.get(task_id) is program or not task.links:
                continue
            self._attached[task_id] = program
            try:
                await asyncio.to_thread(self._programs.attach, task, program, tasks.values())
            except OSError as error:
                if task_id in self._tasks():
                    log.warning("task=%s keep-alive=unchanged why=%r", task_id, str(error))
        return due_at
