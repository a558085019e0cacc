"""Renders the `skep top` dashboard: services, nodes and recent events.

Each line is built as plain text, truncated to the terminal's width, and then colored as a whole, so
that control characters in names and errors have no effect.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

import msgspec

from skep.domain.base import SECOND_NS
from skep.domain.messages.control import ServiceView
from skep.domain.rows.nodes import Availability, Node, NodeRole
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.explain import drains, series
from skep.explain import state as state_words
from skep.explain.changes import Change
from skep.explain.instances import is_incomplete
from skep.explain.text import fit, pad, pluralize, printable, width

# Minimum section height: a blank line, the heading, one row and the count of omitted rows.
SECTION_MINIMUM = 4
EVENTS_MINIMUM = 5
# Minimum height at which recent events are always shown.
EVENTS_HEIGHT = 16
GAP = "  "
# Minimum width of the last column.
LAST_MINIMUM = 20
# Wider than any line.
NO_LIMIT = 1_000_000

_COLORS = {"head": "1", "good": "32", "busy": "33", "bad": "31", "faint": "2", "": ""}


class Usage(msgspec.Struct, frozen=True):
    """CPU usage in cores and memory usage in bytes. Unknown values are None."""

    cpu: float | None = None
    memory: float | None = None


class State(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of the dashboard's data."""

    title: str
    now_ns: int
    """Current wall-clock time."""
    leader: str = ""
    views: tuple[ServiceView, ...] = ()
    nodes: tuple[Node, ...] = ()
    tasks: tuple[Task, ...] = ()
    changes: tuple[Change, ...] = ()
    """Recent events, oldest first."""
    warning: str = ""
    """A staleness warning, if the data may be outdated."""
    hint: str = ""
    """Text for the bottom line."""
    services: Mapping[str, Usage] = msgspec.field(default_factory=dict)
    """Resource usage by service name."""
    machines: Mapping[str, Usage] = msgspec.field(default_factory=dict)
    """Resource usage by node name."""
    sort: str = "name"
    """Sort order of services: "cpu", "memory" or "name"."""


Row = tuple[str, Sequence[str]]
"""A row's style and cells."""
Line = tuple[str, str]
"""A line's style and text."""


def render(
    state: State,
    columns: int = NO_LIMIT,
    height: int | None = None,
    *,
    use_color: bool = False,
) -> list[str]:
    """Render the dashboard in `columns` columns and at most `height` lines (None for no limit)."""
    top = _header(state, columns)
    if state.warning:
        top.append(("bad", printable(state.warning)))
    usage_headers = ("CPU", "MEMORY") if state.services else ()
    headers = ("SERVICE", "RUNNING", *usage_headers, "TASKS", "STATUS")
    services = _table(headers, _services(state), columns, (len(headers) - 2, 0))
    usage_headers = ("CPU", "MEMORY") if state.machines else ()
    headers = ("NODE", "STATUS", *usage_headers, "TASKS", "ADDRESS")
    nodes = _table(headers, _nodes(state), columns, (0,))
    events = _events(state)
    footer = [("faint", state.hint)] if state.hint else []
    if height is not None:
        available = height - len(top) - len(footer)
        heights = _section_heights(available, len(services), len(nodes), len(events))
        services, nodes = _cut(services, heights[0]), _cut(nodes, heights[1])
        events = _cut_events(events, heights[2])
    lines = [*top, *services, *nodes, *events]
    if height is not None:
        blank = max(0, height - len(lines) - len(footer))
        lines = [*lines[: height - len(footer)], *[("", "")] * blank, *footer][:height]
    return [_colorize(style, fit(text, columns), use_color=use_color) for style, text in lines]


def _colorize(style: str, text: str, *, use_color: bool) -> str:
    stripped = text.rstrip()
    code = _COLORS[style]
    return f"\x1b[{code}m{stripped}\x1b[0m" if use_color and code and stripped else stripped


def _section_heights(
    available: int, services: int, nodes: int, events: int
) -> tuple[int, int, int]:
    """Divide the available lines among the sections, giving services priority."""
    reserved = min(events, EVENTS_MINIMUM) if available >= EVENTS_HEIGHT else 0
    remaining = available - reserved
    for_nodes = min(nodes, max(SECTION_MINIMUM, remaining // 3))
    if remaining - for_nodes < SECTION_MINIMUM:
        for_nodes = 0
    for_services = min(services, remaining - for_nodes)
    for_nodes = min(nodes, remaining - for_services)
    return for_services, for_nodes, max(0, available - for_services - for_nodes)


def _cut(section: list[Line], height: int) -> list[Line]:
    """Truncate a section to `height` lines, ending with the count of omitted rows."""
    if len(section) <= height:
        return section
    if height < SECTION_MINIMUM:
        return []
    return [*section[: height - 1], ("faint", f"… {len(section) - height + 1} more")]


def _cut_events(section: list[Line], height: int) -> list[Line]:
    """Truncate the events section, keeping the latest events."""
    if len(section) <= height:
        return section
    if height < SECTION_MINIMUM:
        return []
    return [*section[:2], *section[2 - height :]]


# ------------------------------------------------------------------------------- header


def _header(state: State, columns: int) -> list[Line]:
    workers = [node for node in state.nodes if node.runs_tasks]
    ready = sum(node.is_responsive for node in workers)
    converged = sum(view.is_converged and not view.is_degraded for view in state.views)
    parts = [
        f"skep: {state.title}",
        f"leader {state.leader}" if state.leader else "no leader",
        f"{ready} of {pluralize(len(workers), 'node')} ready",
        f"{converged} of {pluralize(len(state.views), 'service')} converged",
    ]
    clock = time.strftime("%H:%M:%S", time.localtime(state.now_ns / SECOND_NS))
    text = printable("   ".join(parts))
    gap = 3 if columns == NO_LIMIT else columns - width(text) - len(clock)
    return [("head", f"{text}{' ' * gap}{clock}" if gap >= 3 else text)]


# ------------------------------------------------------------------------------- tables


def _table(
    headers: Sequence[str], rows: Sequence[Row], columns: int, shrinkable: Sequence[int]
) -> list[Line]:
    """Lay out a table as a blank line, a heading and rows.

    The last column gets the remaining width. If that is too little, the `shrinkable` columns shrink
    in order until it has a third of the screen. The name column gets at most a third.
    """
    if not rows:
        return []
    cells = [(style, [printable(cell) for cell in row]) for style, row in rows]
    widths = [
        max(len(head), *(width(row[index]) for _, row in cells))
        for index, head in enumerate(headers)
    ]
    third = max(LAST_MINIMUM, columns // 3)
    widths[0] = min(widths[0], max(len(headers[0]), columns // 3))
    shortfall = min(widths[-1], third) - (
        columns - sum(widths[:-1]) - len(GAP) * (len(headers) - 1)
    )
    for index in shrinkable:
        reduction = max(0, min(shortfall, widths[index] - len(headers[index])))
        widths[index], shortfall = widths[index] - reduction, shortfall - reduction
    lines: list[Line] = [("", "")]
    for style, row in [("head", list(headers)), *cells]:
        padded = [pad(cell, cell_width) for cell, cell_width in zip(row[:-1], widths, strict=False)]
        lines.append((style, GAP.join([*padded, row[-1]])))
    return lines


def _services(state: State) -> list[Row]:
    """Return the service rows, sorted by usage, or by name with unconverged services first.

    The first rows are the ones that remain when the section is truncated.
    """

    def rank(view: ServiceView) -> tuple[float, bool, str]:
        usage = state.services.get(view.service.name, Usage())
        used = 0.0 if state.sort == "name" else getattr(usage, state.sort) or 0.0
        return -used, view.is_converged, view.service.name

    live: dict[str, list[Task]] = {}
    for task in state.tasks:
        if not task.is_terminal:
            live.setdefault(task.service_id, []).append(task)
    ordered = sorted(state.views, key=rank)
    rows: list[Row] = []
    for view in ordered:
        style, status = state_words.status_line(view)
        tasks = _by_state(live.get(view.service.id, []))
        running = state_words.count_text(view)
        used = _used(state.services, view.service.name)
        rows.append((style, (view.service.name, running, *used, tasks, status)))
    return rows


def _used(usages: Mapping[str, Usage], name: str) -> tuple[str, ...]:
    if not usages:
        return ()
    usage = usages.get(name, Usage())
    return series.format_value("cpu", usage.cpu), series.format_value("memory", usage.memory)


def _by_state(tasks: Sequence[Task]) -> str:
    counts: dict[str, int] = {}
    for task in tasks:
        is_ok = task.status.is_healthy or task.status.state is not TaskState.RUNNING
        name = task.status.state.value if is_ok else "unhealthy"
        if task.status.is_unready or is_incomplete(task):
            name = "not ready"
        if not task.is_wanted:
            name = "stopping"
        counts[name] = counts.get(name, 0) + 1
    ranked = sorted(counts.items(), key=lambda item: (item[0] != "running", item[0]))
    return ", ".join(f"{count} {name}" for name, count in ranked) or "-"


def _nodes(state: State) -> list[Row]:
    """Return the node rows: workers by name, then managers."""
    task_counts: dict[str, int] = {}
    for task in state.tasks:
        if task.node_id and not task.is_terminal:
            task_counts[task.node_id] = task_counts.get(task.node_id, 0) + 1
    rows: list[Row] = []
    for node in sorted(state.nodes, key=lambda node: (node.role is NodeRole.MANAGER, node.name)):
        is_ready = node.is_responsive
        is_active = node.availability is Availability.ACTIVE
        status = node.status if is_active else f"{node.status}, {node.availability.value}"
        role = "" if node.runs_tasks else " (manager)"
        tasks = str(task_counts.get(node.id, 0)) if node.runs_tasks else "-"
        style = "bad" if not is_ready else ("" if is_active else "busy")
        notes = (node.description.address, node.message, drains.jobs_text(node, state.tasks))
        used = _used(state.machines, node.name)
        text = "  ".join(filter(None, notes))
        rows.append((style, (f"{node.name}{role}", status, *used, tasks, text)))
    return rows


def _events(state: State) -> list[Line]:
    if not state.changes:
        return []
    return [("", ""), ("head", "EVENTS"), *map(_event, state.changes)]


def _event(change: Change) -> Line:
    clock = time.strftime("%H:%M:%S", time.localtime(change.time))
    return "bad" if change.is_failure else "", printable(
        f"{clock}  {change.subject}: {change.message}"
    )
