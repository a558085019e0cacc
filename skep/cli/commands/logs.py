"""`skep logs`, `skep service logs` and `skep stack logs`."""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import sys
import time
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import aclosing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TextIO

from skep import client
from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure
from skep.cli.options import LogOptions
from skep.cli.parser.options import seconds
from skep.cli.parser.service import ServiceLogsOptions
from skep.cli.parser.stack import StackLogsOptions
from skep.cli.terminal.output import note
from skep.cli.views.loglines import Looks, Merge, Missing
from skep.client import Cluster
from skep.domain.base import SECOND_NS, TaskId
from skep.domain.messages.logs import LogEvent, LogLine, LogStream
from skep.domain.rows.objects import Task
from skep.domain.rows.stacks import Stack


@dataclass
class Sources:
    """The origins of the output to print: ids of services and stacks, and single tasks."""

    services: list[str] = field(default_factory=list)
    stacks: list[str] = field(default_factory=list)
    tasks: list[Task] = field(default_factory=list)

    async def all_tasks(self, cluster: Cluster) -> list[Task]:
        """Its tasks, also those that have ended."""
        found = list(self.tasks)
        # They may have been removed meanwhile.
        for service in self.services:
            with contextlib.suppress(client.NotFound):
                found += await cluster.tasks.list(service=service, is_all=True)
        for stack in self.stacks:
            with contextlib.suppress(client.NotFound):
                found += await cluster.tasks.list(stack=stack, is_all=True)
        return found


def logs(options: ServiceLogsOptions) -> None:
    """Print the output of services, stacks and single tasks."""
    _print(options, lambda cluster: _find(cluster, options.refs))


def of_stack(options: StackLogsOptions) -> None:
    """Print the output of a stack, or of some of its services."""
    _print(options, lambda cluster: _find_in_stack(cluster, options.name, options.refs))


def _print(options: LogOptions, find: Callable[[Cluster], Awaitable[Sources]]) -> None:
    tail, since_ns = read_tail(options.tail), read_since(options.since, time.time_ns())
    looks = Looks(is_raw=options.raw, is_timed=options.timestamps, is_whole=options.no_trunc)
    printer = Printer(looks, is_follow=options.follow)
    is_missed = False

    async def script(cluster: Cluster) -> None:
        nonlocal is_missed
        sources = await find(cluster)
        if not options.raw:
            await _entitle(cluster, looks, sources, options)
        events = cluster.logs(
            sources.services,
            [task.id for task in sources.tasks],
            stacks=sources.stacks,
            tail=tail,
            since_ns=since_ns,
            is_follow=options.follow,
            has_replaced=options.all,
        )
        async with aclosing(events):
            async for event in events:
                if options.no_resolve and not options.raw:
                    await _entitle_late(cluster, looks, event)
                printer.take(event)
        printer.end()
        is_missed = await _is_missed(cluster, sources, printer.missing.task_ids)

    try:
        session.run(options, script)
    except KeyboardInterrupt:
        if not options.follow:
            raise
        # This is how users stop following.
        return
    if is_missed:
        raise Failure("some output is missing: see the warnings")


async def _find(cluster: Cluster, refs: Iterable[str]) -> Sources:
    found = Sources()
    for ref in refs:
        stack: Stack | None = None
        with contextlib.suppress(client.NotFound):
            stack = await cluster.stacks.get(ref)
        try:
            service = (await cluster.services.get(ref)).service
        except (client.NotFound, client.InvalidArgument) as error:
            if stack is not None:
                found.stacks.append(stack.id)
            elif isinstance(error, client.InvalidArgument):
                raise
            else:
                found.tasks.append(await _task(cluster, ref))
            continue
        # A stack's own name means more than the end of a service's, such as "shop" of "old_shop".
        if stack is not None and stack.name == ref != service.name:
            found.stacks.append(stack.id)
        else:
            found.services.append(service.id)
    return found


async def _task(cluster: Cluster, ref: str) -> Task:
    try:
        return await cluster.tasks.get(ref)
    except client.NotFound:
        raise Failure(f"there is no service, stack or task '{ref[:80]}'") from None


async def _find_in_stack(cluster: Cluster, name: str, refs: Collection[str]) -> Sources:
    """The stack, or these of its services, whose names may lack that of the stack."""
    stack = await cluster.stacks.get(name)
    if not refs:
        return Sources(stacks=[stack.id])
    known = {view.service.name: view.service.id for view in await cluster.services.list(stack=name)}
    found = Sources()
    for ref in refs:
        service_id = known.get(f"{stack.name}_{ref}") or known.get(ref)
        if service_id is None:
            names = ", ".join(each.removeprefix(f"{stack.name}_") for each in known) or "none"
            raise Failure(f"stack {stack.name} has no service '{ref[:80]}'; it has {names}")
        found.services.append(service_id)
    return found


def _warn(problem: str) -> None:
    note(f"skep: warning: {' '.join(problem.split())}")


async def _is_missed(
    cluster: Cluster, sources: Sources, missing: Collection[TaskId | None]
) -> bool:
    """Whether the missing output is a failure: that of named tasks and of tasks that should still
    run, but not that of old ones."""
    if not missing:
        return False
    if None in missing or any(task.id in missing for task in sources.tasks):
        return True
    tasks = await sources.all_tasks(cluster)
    return any(task.is_wanted and task.id in missing for task in tasks)


async def _entitle(cluster: Cluster, looks: Looks, sources: Sources, options: LogOptions) -> None:
    """Set the prefixes of the current tasks, so that all lines have the same indentation."""
    names = {node.id: node.name for node in await cluster.nodes.list()}
    for task in await sources.all_tasks(cluster):
        node_id = task.node_id
        if options.no_resolve:
            looks.entitle(task.id, f"{task.service_id}.{task.slot}", node_id or "")
        elif node_id is not None:
            looks.entitle(task.id, task.name, names.get(node_id, node_id))


async def _entitle_late(cluster: Cluster, looks: Looks, event: LogEvent) -> None:
    """Set the prefix of a task that was created later."""
    if event.task_id is None or not event.lines:
        return
    if looks.titles.get(event.task_id, "@").endswith("@"):
        try:
            task = await cluster.tasks.get(event.task_id)
        except client.NotFound:
            return
        looks.entitle(task.id, f"{task.service_id}.{task.slot}", task.node_id or "")


class Printer:
    """Prints lines of stdout to stdout, and of stderr to stderr: with `is_follow` as they come, and
    otherwise in the order of their times."""

    def __init__(self, looks: Looks, *, is_follow: bool) -> None:
        self._looks = looks
        self._is_follow = is_follow
        self._merge = Merge()
        self.missing = Missing()
        self._last: TextIO | None = None
        self._is_safe = {out: out.isatty() for out in (sys.stdout, sys.stderr)}
        is_plain = bool(os.environ.get("NO_COLOR")) or os.environ.get("TERM") == "dumb"
        self._is_coloured = {out: out.isatty() and not is_plain for out in self._is_safe}

    def take(self, event: LogEvent) -> None:
        """Print the lines that are complete with this event."""
        if not self._is_follow:
            self._show(self._merge.add(event))
            if event.problem:
                self.missing.add(event)
            return
        self._show((event, line) for line in event.lines)
        if problem := self.missing.report(event):
            _warn(problem)

    def end(self) -> None:
        """Print the remaining lines, and what is missing."""
        self._show(self._merge.rest())
        if not self._is_follow:
            for problem in self.missing.lines():
                _warn(problem)

    def _show(self, lines: Iterable[tuple[LogEvent, LogLine]]) -> None:
        for event, line in lines:
            out = sys.stdout if line.stream is LogStream.STDOUT else sys.stderr
            if out is not self._last:
                self._flush()
                self._last = out
            out.buffer.write(
                self._looks.line(
                    event, line, is_safe=self._is_safe[out], is_coloured=self._is_coloured[out]
                )
            )
        self._flush()

    def _flush(self) -> None:
        if self._last is not None:
            self._last.flush()


def read_tail(text: str) -> int | None:
    """The number of lines; None for all. Raises Failure."""
    if text == "all":
        return None
    if not re.fullmatch("[0-9]{1,9}", text):
        raise Failure(f"--tail: '{text}' is not a number of lines, and not 'all'", Exit.USAGE)
    return int(text)


def read_since(text: str | None, now_ns: int) -> int | None:
    """A wall time from a duration before now, Unix seconds, or a date. Raises Failure."""
    if text is None:
        return None
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", text) and float(text) >= SECOND_NS:
        return int(float(text) * SECOND_NS)
    try:
        return max(0, now_ns - int(seconds(text) * SECOND_NS))
    except (argparse.ArgumentTypeError, OverflowError):
        pass
    try:
        # Without a zone it is local time.
        return int(datetime.fromisoformat(text).astimezone(UTC).timestamp() * SECOND_NS)
    except (ValueError, OverflowError):
        raise Failure(
            f"--since: '{text}' is neither a duration like 10s or 2h nor a time like "
            "2026-01-31T12:00:00Z",
            Exit.USAGE,
        ) from None
