"""Attaches the programs that end keep-alive, in the namespaces of withdrawn tasks.

A task that serves traffic has none of them. They keep running while netproxy restarts.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
from collections.abc import Callable, Mapping, Set
from functools import partial

from skep.domain.base import TaskId
from skep.netproxy.kernel.bpf.adapters import classifier
from skep.netproxy.kernel.bpf.adapters.classifier import Direction, Position
from skep.netproxy.kernel.bpf.adapters.collection import Collection
from skep.netproxy.kernel.core.attached import AttachedTask
from skep.netproxy.kernel.keepalive.core import MAPS, Program, build
from skep.netproxy.kernel.links.adapters import messages
from skep.netproxy.linux.netlink import Netlink
from skep.netproxy.linux.netns import run_inside
from skep.runtime.env import Env

log = logging.getLogger(__name__)

COLLECTION = Collection(MAPS, build, lambda program: program.value, Program.RESPONSES)
# By then, all nodes and DNS caches know of the withdrawal. A client that still connects uses the
# task's own address or a test address, so it would only come back.
EXEMPT_AFTER_S = 30.0
# `return_path` may translate ports, so these programs run on the task's side of it.
_PRIORITIES = {Direction.IN: classifier.PRIORITY + 1, Direction.OUT: classifier.PRIORITY - 1}


class KeepAlivePrograms:
    """The loaded programs, which all of a node's tasks share. All methods block."""

    def __init__(self) -> None:
        self._opened = contextlib.ExitStack()
        self._fds: dict[Program, int] = {}

    def attach(self, interface: str, requests: Program) -> None:
        """Attach the programs to an interface of the current namespace. Raises OSError."""
        fds = self._fds = self._fds or self._load()
        with Netlink() as netlink:
            index = messages.index_named(netlink, interface)
            for side, program in ((Direction.OUT, Program.RESPONSES), (Direction.IN, requests)):
                position = Position(index, side, _PRIORITIES[side])
                classifier.attach_at(netlink, position, fds[program], program.value)

    def detach(self, interface: str) -> None:
        """Remove any programs from an interface of the current namespace. Raises OSError."""
        with Netlink() as netlink:
            index = messages.index_named(netlink, interface)
            for side, priority in _PRIORITIES.items():
                classifier.detach_at(netlink, Position(index, side, priority))

    def close(self) -> None:
        """Close the descriptors. Attached programs keep running."""
        self._opened.close()

    def _load(self) -> dict[Program, int]:
        with contextlib.ExitStack() as stack:
            maps, fds = COLLECTION.create_maps(stack), {}
            for program in Program:
                fds[program] = maps.load(program)
                stack.callback(os.close, fds[program])
            self._opened = stack.pop_all()
        return fds


class WithdrawnTasks:
    """Keeps the programs on exactly the withdrawn tasks, without delaying the data plane.

    `tasks` returns the attached tasks. A failure only leaves clients on their connections.
    """

    def __init__(self, env: Env, tasks: Callable[[], Mapping[TaskId, AttachedTask]]) -> None:
        self._env = env
        self._tasks = tasks
        self._programs = KeepAlivePrograms()
        self._withdrawn_at: dict[TaskId, float] = {}
        # None means that a previous process may have attached programs.
        self._attached: dict[TaskId, Program | None] | None = None
        self._changed = asyncio.Event()

    def set(self, task_ids: Set[TaskId]) -> None:
        """Replace the set of withdrawn tasks."""
        if self._attached is None or task_ids != self._withdrawn_at.keys():
            now = self._env.now()
            self._withdrawn_at = {key: self._withdrawn_at.get(key, now) for key in task_ids}
            self._changed.set()

    async def run(self) -> None:
        """Attach and remove programs until canceled."""
        await self._changed.wait()
        self._attached = attached = dict.fromkeys(self._tasks())
        try:
            while True:
                self._changed.clear()
                due_at = await self._reconcile(attached)
                with contextlib.suppress(TimeoutError):
                    await self._wait(due_at)
        finally:
            self._programs.close()

    async def _wait(self, due_at: float) -> None:
        if due_at == math.inf:
            await self._changed.wait()
        else:
            await self._env.clock.within(max(due_at - self._env.now(), 0.0), self._changed.wait())

    async def _reconcile(self, attached: dict[TaskId, Program | None]) -> float:
        """Update the namespaces, and return when the next one is due for `EARLIER_REQUESTS`."""
        due_at, withdrawn_at = math.inf, self._withdrawn_at
        for task_id, since in withdrawn_at.items():
            program = Program.EARLIER_REQUESTS
            if self._env.now() < since + EXEMPT_AFTER_S:
                program, due_at = Program.REQUESTS, min(due_at, since + EXEMPT_AFTER_S)
            if attached.get(task_id) is not program:
                attached[task_id] = program
                await self._change(task_id, partial(self._programs.attach, requests=program))
        for task_id in attached.keys() - withdrawn_at.keys():
            del attached[task_id]
            await self._change(task_id, self._programs.detach)
        return due_at

    async def _change(self, task_id: TaskId, change: Callable[[str], None]) -> None:
        if (task := self._tasks().get(task_id)) is None:
            return

        def change_links() -> None:
            for link in task.links:
                change(link.interface)

        try:
            await asyncio.to_thread(run_inside, task.scope.path, change_links)
        except OSError as error:
            if task_id in self._tasks():
                log.warning("task=%s keep-alive=unchanged why=%r", task_id, str(error))
