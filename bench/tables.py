"""Compare benchmark results with stored results, and render them as tables in docs/.

A page contains a table between `<!-- bench.NAME -->` and `<!-- end of bench.NAME -->`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from bench.report import Row, format_number

# Smaller differences are noise: cloud machines vary this much within minutes.
SIGNIFICANT_RATIO = 1.25


@dataclass(frozen=True)
class BenchmarkRun:
    """The results of one run, with its date and a description of the machine."""

    date: str
    on: str
    rows: tuple[Row, ...]


def differences(before: BenchmarkRun, rows: Sequence[Row]) -> Iterator[str]:
    """Yield a line for each result that differs significantly from an earlier run.

    Results with a peer are compared by their ratio, which is largely independent of the machine.
    """
    earlier = {(row.metric, row.peer_name): row for row in before.rows}
    for row in rows:
        old = earlier.get((row.metric, row.peer_name))
        if old is None:
            continue
        what = "ratio" if row.ratio and old.ratio else "value"
        now, then = (row.ratio, old.ratio) if row.ratio and old.ratio else (row.skep, old.skep)
        if now and then and not 1 / SIGNIFICANT_RATIO < now / then < SIGNIFICANT_RATIO:
            yield (
                f"{row.metric}: {what} changed from {format_number(then)} ({before.date}) to "
                f"{format_number(now)}"
            )


def replace_table(text: str, name: str, measured: BenchmarkRun) -> str:
    """Return the page with this benchmark's table replaced, or unchanged if it has none."""
    begin, end = f"<!-- bench.{name} -->", f"<!-- end of bench.{name} -->"
    pattern = re.compile(f"{re.escape(begin)}.*?{re.escape(end)}", re.DOTALL)
    block = f"{begin}\n{render_table(measured)}\n{end}"
    return pattern.sub(lambda _: block, text)


def render_table(measured: BenchmarkRun) -> str:
    """Render the results as a Markdown table, followed by the date and the machine."""
    has_peer = any(row.peer is not None for row in measured.rows)
    has_aim = any(row.aim != "-" for row in measured.rows)
    head = ["Metric", "Skep", *(["Baseline", "Ratio"] if has_peer else []), *["Target"] * has_aim]
    lines = [head, ["---"] * len(head)]
    for row in measured.rows:
        cells = [row.metric, _amount(row.skep, row.unit)]
        if has_peer:
            peer = "" if row.peer is None else f"{row.peer_name}: {_amount(row.peer, row.unit)}"
            cells += [peer, "" if row.ratio is None else f"{row.ratio:.2f}"]
        if has_aim:
            cells.append(_aim(row))
        lines.append([cell.replace("|", "\\|") for cell in cells])
    text = ["|" + "".join(f" {cell} |" if cell else " |" for cell in cells) for cells in lines]
    return "\n".join([*text, "", f"Measured on {measured.date} with {measured.on}."])


def _aim(row: Row) -> str:
    aim = row.aim.removeprefix("-").replace("<=", "≤").replace(">=", "≥")
    aim = re.sub("x$", " times", aim)
    return f"{aim}: missed" if row.is_ok is False else aim


def _amount(value: float | None, unit: str) -> str:
    return f"{format_number(value)} {unit}".strip()
