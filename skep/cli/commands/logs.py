"""`skep logs` and `skep service logs`."""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import sys
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TextIO

from skep import client
from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure
from skep.cli.options import LogOptions
from skep.cli.parser.everyday import ProjectLogsOptions
from skep.cli.parser.options import seconds
from skep.cli.parser.service import ServiceLogsOptions
from skep.cli.terminal.output import note
from skep.cli.views.loglines import LogFormatter
from skep.client import Cluster
from skep.domain.base import ID_SHOWN, SECOND_NS
from skep.domain.messages.logs import LogEvent, LogLine, LogStream
from skep.domain.rows.objects import Task
from skep.domain.rows.stacks import Stack
from skep.explain.logs import LogMerger, MissingLogs


@dataclass
class Sources:
    """The log sources: services, stacks and individual tasks."""

    services: list[str] = field(default_factory=list)
    stacks: list[str] = field(default_factory=list)
    tasks: list[Task] = field(default_factory=list)
    removed_tasks: list[str] = field(default_factory=list)
    """IDs or ID prefixes of tasks that only the nodes may still know."""

    async def all_tasks(self, cluster: Cluster) -> list[Task]:
        """Return the tasks of all sources, including terminated tasks."""
        tasks = list(self.tasks)
        # A service or stack may have been removed concurrently.
        for service in self.services:
            with contextlib.suppress(client.NotFound):
                tasks += await cluster.tasks.list(service=service, all=True)
        for stack in self.stacks:
            with contextlib.suppress(client.NotFound):
                tasks += await cluster.tasks.list(stack=stack, all=True)
        return tasks


def logs(options: ServiceLogsOptions) -> None:
    """Print the logs of services, stacks and individual tasks."""
    _print(options, lambda cluster: _resolve_sources(cluster, options.refs))


def of_project(options: ProjectLogsOptions) -> None:
    """Print the logs of a project, or of some of its services and tasks."""
    from skep.cli.cluster.project import Scope

    if options.index and len(options.services) != 1:
        raise Failure("--index requires exactly one service", Exit.USAGE)
    scope = Scope(options)

    async def find(cluster: Cluster) -> Sources:
        if not scope.words:
            enabled, skipped = await scope.split_by_profile(cluster)
            if not skipped or options.revision is not None:
                # This also follows services that are deployed later.
                return Sources(stacks=[(await cluster.stacks.get(scope.require_project().name)).id])
            if not enabled:
                raise Failure("none of the project's enabled services is deployed")
            return Sources(services=[service.id for service in enabled])
        sources = Sources()
        for service, task, _ in await scope.resolve(cluster):
            if task is not None:
                sources.tasks.append(task)
            elif options.index:
                tasks = await cluster.tasks.list(service=service.id, all=True)
                sources.tasks += (row for row in tasks if row.slot == options.index)
                if not sources.tasks:
                    raise Failure(f"{service.name} has no task with index {options.index}")
            else:
                sources.services.append(service.id)
        if options.index and options.tail == "all" and not options.follow:
            _warn("--index skips removed tasks; omit it to include their logs")
        return sources

    _print(options, find)


def _print(options: LogOptions, find: Callable[[Cluster], Awaitable[Sources]]) -> None:
    tail, (since_ns, until_ns) = parse_tail(options.tail), _parse_range(options)
    formatter = LogFormatter(
        raw=options.raw, timestamps=options.timestamps, no_trunc=options.no_trunc
    )
    printer = Printer(formatter, follow=options.follow, color=not options.no_color)
    has_missing_logs = False

    async def script(cluster: Cluster) -> None:
        nonlocal has_missing_logs
        sources = await find(cluster)
        if not options.raw:
            await _set_prefixes(cluster, formatter, sources, options)
        events = cluster.logs(
            sources.services,
            [*(task.id for task in sources.tasks), *sources.removed_tasks],
            stacks=sources.stacks,
            tail=tail,
            since_ns=since_ns,
            until_ns=until_ns,
            pattern=options.grep or "",
            revision=options.revision,
            follow=options.follow,
            include_replaced=options.all,
        )
        async with aclosing(events):
            async for event in events:
                if not options.raw:
                    await _set_current_revision(cluster, formatter, event)
                    if options.no_resolve:
                        await _set_late_prefix(cluster, formatter, event)
                printer.add(event)
        printer.finish()
        has_missing_logs = await _has_missing_logs(cluster, sources, printer.missing)

    try:
        session.run(options, script)
    except KeyboardInterrupt:
        if not options.follow:
            raise
        # Ctrl-C is the normal way to stop following.
        return
    if has_missing_logs:
        raise Failure("some logs could not be retrieved; see the warnings above")


def _parse_range(options: LogOptions) -> tuple[int | None, int | None]:
    """Parse --since and --until. Raises Failure."""
    now_ns = time.time_ns()
    since_ns = parse_since(options.since, now_ns)
    until_ns = parse_since(options.until, now_ns, "--until")
    if until_ns is not None and options.follow:
        raise Failure("--until cannot be used with --follow", Exit.USAGE)
    if until_ns is not None and since_ns is not None and until_ns <= since_ns:
        raise Failure("--until must be later than --since", Exit.USAGE)
    return since_ns, until_ns


async def _resolve_sources(cluster: Cluster, refs: Iterable[str]) -> Sources:
    sources = Sources()
    for ref in refs:
        stack: Stack | None = None
        with contextlib.suppress(client.NotFound):
            stack = await cluster.stacks.get(ref)
        try:
            service = (await cluster.services.get(ref)).service
        except (client.NotFound, client.InvalidArgument) as error:
            if stack is not None:
                sources.stacks.append(stack.id)
            elif isinstance(error, client.InvalidArgument):
                raise
            else:
                await _add_task_or_removed(cluster, sources, ref)
            continue
        # An exact stack name takes precedence over a service name suffix, such as "shop" in
        # "old_shop".
        if stack is not None and stack.name == ref != service.name:
            sources.stacks.append(stack.id)
        else:
            sources.services.append(service.id)
    return sources


async def _add_task_or_removed(cluster: Cluster, sources: Sources, ref: str) -> None:
    """Add a task, or else a removed task or service, which may still have retained logs."""
    try:
        sources.tasks.append(await cluster.tasks.get(ref))
    except client.NotFound:
        suffix = ref.rpartition(".")[2]
        if suffix.isalnum() and len(suffix) >= ID_SHOWN:
            sources.removed_tasks.append(suffix)
        elif "_" in suffix:
            sources.services.append(ref)
        else:
            raise Failure(f"service, stack or task '{ref[:80]}' not found") from None


def _warn(problem: str) -> None:
    note(f"skep: warning: {' '.join(problem.split())}")


async def _has_missing_logs(cluster: Cluster, sources: Sources, missing: MissingLogs) -> bool:
    """Return whether missing logs should fail the command.

    An unfinished search is an error, as are missing logs of tasks that were named explicitly or
    should be running. Those of old tasks are not, because they all expire eventually.
    """
    named = (*(task.id for task in sources.tasks), *sources.removed_tasks)
    if missing.is_cut_short or any(task_id.startswith(named) for task_id in missing.task_ids):
        return True
    if not missing.task_ids:
        return False
    tasks = await sources.all_tasks(cluster)
    return any(task.is_wanted and task.id in missing.task_ids for task in tasks)


async def _set_prefixes(
    cluster: Cluster, formatter: LogFormatter, sources: Sources, options: LogOptions
) -> None:
    """Register the prefixes of current tasks up front, so that all lines are aligned."""
    names = {node.id: node.name for node in await cluster.nodes.list()}
    for task in await sources.all_tasks(cluster):
        node_id = task.node_id
        if options.no_resolve:
            formatter.set_prefix(task.id, f"{task.service_id}.{task.slot}", node_id or "")
        elif node_id is not None:
            formatter.set_prefix(task.id, task.name, names.get(node_id, node_id))


async def _set_current_revision(cluster: Cluster, formatter: LogFormatter, event: LogEvent) -> None:
    """Look up the revision that a service's tasks should run, when it first has lines."""
    name = event.service_name
    if not event.lines or not name or name in formatter.current_revisions:
        return
    formatter.current_revisions[name] = 0
    with contextlib.suppress(client.NotFound, client.InvalidArgument):
        service = (await cluster.services.get(name)).service
        if service.name == name:
            formatter.current_revisions[name] = service.task_revision


async def _set_late_prefix(cluster: Cluster, formatter: LogFormatter, event: LogEvent) -> None:
    """Register the prefix of a task that was created after the command started."""
    if event.task_id is None or not event.lines:
        return
    if formatter.prefixes.get(event.task_id, "@").endswith("@"):
        try:
            task = await cluster.tasks.get(event.task_id)
        except client.NotFound:
            return
        formatter.set_prefix(task.id, f"{task.service_id}.{task.slot}", task.node_id or "")


class Printer:
    """Writes log lines to stdout or stderr, according to their original stream.

    With `follow`, lines are printed as they arrive. Otherwise they are sorted by timestamp.
    """

    def __init__(self, formatter: LogFormatter, *, follow: bool, color: bool = True) -> None:
        self._formatter = formatter
        self._follow = follow
        self._merge = LogMerger()
        self.missing = MissingLogs()
        self._last: TextIO | None = None
        self._is_safe = {out: out.isatty() for out in (sys.stdout, sys.stderr)}
        is_plain = not color or bool(os.environ.get("NO_COLOR")) or os.environ.get("TERM") == "dumb"
        self._use_color = {out: out.isatty() and not is_plain for out in self._is_safe}

    def add(self, event: LogEvent) -> None:
        """Process a log event and print the lines that are ready."""
        if not self._follow:
            self._show(self._merge.add(event))
            if event.problem:
                self.missing.add(event)
            return
        self._show((event, line) for line in event.lines)
        if problem := self.missing.report(event):
            _warn(problem)

    def finish(self) -> None:
        """Print the remaining lines, and warnings about missing logs."""
        self._show(self._merge.rest())
        if not self._follow:
            for problem in self.missing.lines():
                _warn(problem)

    def _show(self, lines: Iterable[tuple[LogEvent, LogLine]]) -> None:
        for event, line in lines:
            out = sys.stdout if line.stream is LogStream.STDOUT else sys.stderr
            if out is not self._last:
                self._flush()
                self._last = out
            out.buffer.write(
                self._formatter.line(
                    event, line, escape=self._is_safe[out], use_color=self._use_color[out]
                )
            )
        self._flush()

    def _flush(self) -> None:
        if self._last is not None:
            self._last.flush()


def parse_tail(text: str) -> int | None:
    """Parse --tail into a line count, or None for "all". Raises Failure."""
    if text == "all":
        return None
    if not re.fullmatch("[0-9]{1,9}", text):
        raise Failure(f"invalid --tail '{text}': must be a number of lines or 'all'", Exit.USAGE)
    return int(text)


def parse_since(text: str | None, now_ns: int, flag: str = "--since") -> int | None:
    """Parse the value of `flag` into a wall-clock time in nanoseconds.

    Accepts a duration before now, a Unix timestamp or an ISO 8601 date. Raises Failure.
    """
    if text is None:
        return None
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", text) and float(text) >= SECOND_NS:
        return int(float(text) * SECOND_NS)
    try:
        return max(0, now_ns - int(seconds(text) * SECOND_NS))
    except (argparse.ArgumentTypeError, OverflowError):
        pass
    try:
        # A timestamp without a time zone is in local time.
        return int(datetime.fromisoformat(text).astimezone(UTC).timestamp() * SECOND_NS)
    except (ValueError, OverflowError):
        raise Failure(
            f"invalid {flag} '{text}': must be a duration such as 10s or 2h, or a timestamp such "
            "as 2026-01-31T12:00:00Z",
            Exit.USAGE,
        ) from None


def parse_at(text: str | None, now_ns: int) -> int | None:
    """Parse --at like `parse_since`, and return the latest time that it includes."""
    at_ns = parse_since(text, now_ns, "--at")
    # Listed times are truncated to seconds, and must select the backup that they are shown for.
    return at_ns if at_ns is None or at_ns % SECOND_NS else at_ns + SECOND_NS - 1
