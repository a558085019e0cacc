"""Formats time series as values with units and as sparklines."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence

from skep.domain.messages.history import Annotation, Series
from skep.explain.text import data_size

_BARS = "▁▂▃▄▅▆▇█"
# Number of trailing points that are averaged for the current value.
RECENT_POINTS = 3

NAMES: Mapping[str, str] = {
    "cpu": "CPU",
    "memory": "memory",
    "throttled": "throttled",
    "received": "received",
    "sent": "sent",
    "read": "read",
    "written": "written",
    "disk": "disk",
    "bytes": "bytes",
    "connections": "connections",
    "refused": "refused",
    "requests": "requests",
    "errors": "errors",
    "p50": "p50 latency",
    "p99": "p99 latency",
}
"""The display name of each metric."""


def group_by_name(curves: Iterable[Series]) -> dict[str, dict[str, Sequence[float]]]:
    """Group the points of the series by object name and then by metric."""
    grouped: dict[str, dict[str, Sequence[float]]] = {}
    for curve in curves:
        grouped.setdefault(curve.name, {})[curve.measure] = curve.points
    return grouped


def describe_release(annotation: Annotation) -> str:
    """Name a rollout or rollback by its revision, or by its kind if the revision is redacted."""
    return f"revision {annotation.revision}" if annotation.revision else annotation.kind


def has_other_protocols(protocols: Iterable[Series]) -> bool:
    """Return whether series by protocol add anything to the totals of their hostnames."""
    return any(not series.name.endswith(" http") for series in protocols)


def current_value(points: Sequence[float]) -> float | None:
    """Return the average of the latest points, or None if they have no data."""
    values = [point for point in points[-RECENT_POINTS:] if not math.isnan(point)]
    return sum(values) / len(values) if values else None


def format_value(measure: str, value: float | None) -> str:
    """Format a metric value with its unit."""
    if value is None or math.isnan(value):
        return "no data" if measure == "requests" else "-"
    match measure:
        case "memory" | "disk":
            return data_size(int(value)) if value < 2**30 else f"{value / 2**30:.1f} GiB"
        case "received" | "sent" | "read" | "written" | "bytes":
            return f"{data_size(int(value))}/s"
        case "throttled":
            return f"{value:.0%}"
        case "p50" | "p99":
            return f"{value * 1000:.0f} ms" if value < 1 else f"{value:.1f} s"
        case "cpu":
            return f"{value:.2f}"
    return f"{value:.1f}/s"


def sparkline(points: Sequence[float], width: int) -> str:
    """Render points as a sparkline of at most `width` characters.

    Bars are scaled to the highest point. Intervals without data are blank.
    """
    size = max(1, math.ceil(len(points) / width))
    buckets = [points[start : start + size] for start in range(0, len(points), size)]
    peaks = [
        max((value for value in bucket if value == value), default=math.nan) for bucket in buckets
    ]
    top = max((value for value in peaks if value == value), default=0.0)
    last = len(_BARS) - 1
    return "".join(
        " " if value != value else _BARS[round(value / top * last) if top else 0] for value in peaks
    )
