"""`skep top`: a live dashboard of the cluster's state."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import time
from collections import deque
from collections.abc import Callable, Coroutine
from typing import NamedTuple

from skep import client, portability
from skep.cli.cluster import session
from skep.cli.context import contextfile
from skep.cli.errors import Exit, Failure
from skep.cli.parser.events import TopOptions
from skep.cli.project_directory import is_in_project
from skep.cli.terminal.output import note
from skep.cli.terminal.screen import Screen
from skep.cli.terminal.streams import read_stdin
from skep.cli.views.board import State, Usage, render
from skep.client import Cluster
from skep.client.reading import read_all
from skep.domain.messages.control import ServiceView
from skep.domain.messages.history import STEP_S, HistoryScope
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.explain.changes import Change, ClusterSnapshot
from skep.explain.series import RECENT_POINTS, current_value, group_by_name

# Frequent enough to appear live without putting significant load on the managers.
DRAW_PERIOD_S = 0.25
# Redraw even without changes, because the displayed ages keep increasing.
QUIET_PERIOD_S = 1.0
READ_DEADLINE_S = 1.5
RETRY_DELAY_S = 1.0
# Enough to fill a tall terminal. Includes changes from before the dashboard started.
CHANGES_SHOWN = 100

_UNREACHABLE = (client.Unavailable, client.OutcomeUnknown)


class ViewOptions(NamedTuple):
    """The sort order of services, and the stack to show (None for all stacks)."""

    sort: str = "name"
    stack: str | None = None


ALL = ViewOptions()


def top(options: TopOptions) -> None:
    """List a project's processes, or run the dashboard. Without a terminal, it is printed once."""
    is_dashboard = bool(options.all or options.once or options.stack or options.sort)
    if is_dashboard and options.selects_project:
        raise Failure("the dashboard does not take a project; use --stack NAME", Exit.USAGE)
    if not is_dashboard and (options.selects_project or is_in_project()):
        from skep.cli.commands import status

        status.top(options)
        if not options.selects_project:
            note("skep: note: for the dashboard of the cluster, run 'skep top --all'")
        return
    target = contextfile.target(options)

    async def script(cluster: Cluster) -> None:
        title = target.cluster
        if target.managers is not None:
            title = (await cluster.info(allow_stale=True)).cluster.name
        view_options = ViewOptions(options.sort or "name", options.stack)
        if options.once or not can_be_live():
            await print_once(cluster, title, view_options)
        else:
            await run_live(cluster, title, "press q to quit", view_options)

    session.run(options, script)


def can_be_live() -> bool:
    """Return whether stdout is a terminal that supports the live dashboard."""
    return sys.stdout.isatty() and os.environ.get("TERM", "dumb") != "dumb"


async def print_once(cluster: Cluster, title: str, view_options: ViewOptions = ALL) -> None:
    """Print the dashboard once, as plain text."""
    model = _DashboardModel(cluster, title, "", view_options)
    model.snapshot = ClusterSnapshot((await read_all(cluster))[1])
    await model.refresh()
    print("\n".join(render(model.state())))


async def run_live(
    cluster: Cluster, title: str, hint: str, view_options: ViewOptions = ALL
) -> None:
    """Run the dashboard until the user quits.

    Termination signals are re-raised after the terminal has been restored.
    """
    model = _DashboardModel(cluster, title, hint, view_options)
    stop = asyncio.Event()
    received_signals: list[signal.Signals] = []
    use_color = not os.environ.get("NO_COLOR")

    with Screen() as screen:

        def draw() -> None:
            columns, lines = screen.size()
            screen.draw(render(model.state(), columns, lines, use_color=use_color))

        def on_signal(by: signal.Signals) -> None:
            received_signals.append(by)
            stop.set()

        def suspend() -> None:
            screen.leave()
            os.kill(os.getpid(), signal.SIGSTOP)
            # Execution resumes here when the process returns to the foreground.
            screen.enter()
            draw()

        async def wait_for_key() -> None:
            async for keys in read_stdin():
                if set(keys) & set(b"qQ\x03\x04"):
                    return

        handlers: dict[str, Callable[[], None]] = {
            "SIGINT": stop.set,
            "SIGTERM": lambda: on_signal(signal.SIGTERM),
            "SIGHUP": lambda: on_signal(signal.SIGHUP),
            "SIGTSTP": suspend,
            "SIGWINCH": draw,
        }
        with portability.handle_signals(handlers):
            readers = [wait_for_key()] if screen.has_keys else []
            await _run_until(stop, model.follow(), model.paint(draw), *readers)
    for signum in received_signals:
        signal.signal(signum, signal.SIG_DFL)
        os.kill(os.getpid(), signum)


async def _run_until(stop: asyncio.Event, *work: Coroutine[None, None, None]) -> None:
    """Run coroutines until one returns or `stop` is set, propagating their errors."""
    tasks = [asyncio.create_task(coroutine) for coroutine in (*work, stop.wait())]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in done:
        task.result()


class _DashboardModel:
    """The dashboard's continuously updated view of the cluster state."""

    def __init__(
        self, cluster: Cluster, title: str, hint: str, view_options: ViewOptions = ALL
    ) -> None:
        self._cluster = cluster
        self._view_options = view_options
        self._usage_by_kind: dict[HistoryScope, dict[str, Usage]] = {}
        self._usage_read_at = float("-inf")
        self._title = title
        self._hint = hint
        self._views: tuple[ServiceView, ...] = ()
        self._leader = ""
        self._changes: deque[Change] = deque(maxlen=CHANGES_SHOWN)
        self._changed = asyncio.Event()
        self._warning = "connecting to managers"
        self.snapshot = ClusterSnapshot()

    def state(self) -> State:
        """Return the state to display."""
        return State(
            title=self._title,
            now_ns=time.time_ns(),
            leader=self._leader,
            views=self._views,
            nodes=tuple(self.snapshot.all(Node)),
            tasks=tuple(task for task in self.snapshot.all(Task) if not task.is_extra),
            changes=tuple(self._changes),
            warning=self._warning,
            hint=self._hint,
            services=self._usage_by_kind.get(HistoryScope.SERVICES, {}),
            machines=self._usage_by_kind.get(HistoryScope.NODES, {}),
            sort=self._view_options.sort,
        )

    async def follow(self) -> None:
        """Watch for changes, reconnecting whenever the cluster is unreachable."""
        last_version: int | None = None
        while True:
            try:
                version, rows = await read_all(self._cluster)
                self.snapshot.reset(rows)
                self._changed.set()
                start_version = (
                    max(0, version - CHANGES_SHOWN) if last_version is None else last_version
                )
                async for event in self._cluster.watch(from_version=start_version):
                    if event.is_resync:
                        self.snapshot.reset((await read_all(self._cluster))[1])
                    elif (change := self.snapshot.apply(event, include_steps=False)) is not None:
                        self._changes.append(change)
                    last_version = event.version
                    if event.action is not None or event.is_resync:
                        self._changed.set()
            except _UNREACHABLE as error:
                self._warning = str(error)
                await asyncio.sleep(RETRY_DELAY_S)

    async def paint(self, draw: Callable[[], None]) -> None:
        """Redraw after changes, at most once per `DRAW_PERIOD_S`."""
        loop = asyncio.get_running_loop()
        draw()
        while True:
            self._changed.clear()
            started_at = loop.time()
            await self._refresh_with_status(draw)
            draw()
            with contextlib.suppress(TimeoutError):
                # In Python 3.11, `wait_for` loses a cancellation that coincides with the event.
                async with asyncio.timeout(QUIET_PERIOD_S):
                    await self._changed.wait()
            await asyncio.sleep(max(0.0, started_at + DRAW_PERIOD_S - loop.time()))

    async def _refresh_with_status(self, draw: Callable[[], None]) -> None:
        """Refresh, marking the dashboard as outdated while the managers do not respond."""
        refreshing = asyncio.create_task(self.refresh())
        try:
            while not (await asyncio.wait([refreshing], timeout=QUIET_PERIOD_S))[0]:
                self._warning = self._warning or "outdated: the managers are not responding"
                draw()
        finally:
            refreshing.cancel()
        refreshing.result()

    async def refresh(self) -> None:
        """Poll service progress and the current leader, which watch events do not include."""
        try:
            await self._read(allow_stale=False)
            self._warning = ""
        except _UNREACHABLE as error:
            self._warning = f"outdated: {error}"
            with contextlib.suppress(*_UNREACHABLE):
                await self._read(allow_stale=True)

    async def _read(self, *, allow_stale: bool) -> None:
        cluster = self._cluster
        snapshot = await cluster.nodes.snapshot(allow_stale=allow_stale, deadline_s=READ_DEADLINE_S)
        self._leader = next((n.name for n in snapshot.nodes if n.id == snapshot.leader_id), "")
        self._views = await cluster.services.list(
            stack=self._view_options.stack, allow_stale=allow_stale, deadline_s=READ_DEADLINE_S
        )
        if time.monotonic() >= self._usage_read_at + STEP_S:
            self._usage_read_at = time.monotonic()
            # The dashboard remains useful without usage history.
            with contextlib.suppress(client.ClientError):
                for kind in (HistoryScope.SERVICES, HistoryScope.NODES):
                    self._usage_by_kind[kind] = await self._usage(kind, allow_stale=allow_stale)

    async def _usage(self, kind: HistoryScope, *, allow_stale: bool) -> dict[str, Usage]:
        """Return the current resource usage of all services or all nodes."""
        response = await self._cluster.history.get(
            kind, since_s=RECENT_POINTS * STEP_S, step_s=STEP_S, allow_stale=allow_stale
        )
        return {
            name: Usage(current_value(measures["cpu"]), current_value(measures["memory"]))
            for name, measures in group_by_name(response.series).items()
        }
