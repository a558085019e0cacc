"""Tests for stored benchmark results and their tables in the documentation."""

from __future__ import annotations

import msgspec

from bench.__main__ import RESULTS_FILE
from bench.report import Row
from bench.tables import BenchmarkRun, differences, replace_table
from tests.support.docs import PAGE_PATHS

STORED = BenchmarkRun(
    date="2026-12-01",
    on="2 cores",
    rows=(
        Row("write", "ms", 5.0, "etcd", 2.5, aim="<= 1.5x", is_ok=False),
        Row("read | list", "1/s", 1000.0, aim=">= 900", is_ok=True),
        Row("gone", "s", 1.0),
    ),
)


def test_differences_reports_significant_changes_and_prefers_ratios() -> None:
    now = (
        Row("write", "ms", 50.0, "etcd", 25.0),
        Row("read | list", "1/s", 700.0),
        Row("new", "s", 1.0),
    )
    assert [*differences(STORED, now)] == [
        "read | list: value changed from 1,000 (2026-12-01) to 700"
    ]
    slower = (Row("write", "ms", 5.0, "etcd", 1.0),)
    assert [*differences(STORED, slower)] == ["write: ratio changed from 2 (2026-12-01) to 5"]


def test_table_is_replaced_and_rest_of_page_is_preserved() -> None:
    begin, end = "<!-- bench.store -->", "<!-- end of bench.store -->"
    page = f"before\n\n{begin}\nold\n{end}\n\nafter\n"
    table = """\
| Metric | Skep | Baseline | Ratio | Target |
| --- | --- | --- | --- | --- |
| write | 5 ms | etcd: 2.5 ms | 2.00 | ≤ 1.5 times: missed |
| read \\| list | 1,000 1/s | | | ≥ 900 |
| gone | 1 s | | | |

Measured on 2026-12-01 with 2 cores."""
    changed = replace_table(page, "store", STORED)
    assert changed == f"before\n\n{begin}\n{table}\n{end}\n\nafter\n"
    assert replace_table(page, "net", STORED) == page


def test_documented_tables_match_the_stored_results() -> None:
    """A row or a missed target cannot be edited out of a page."""
    results = msgspec.json.decode(RESULTS_FILE.read_bytes(), type=dict[str, BenchmarkRun])
    page = PAGE_PATHS["benchmarks.md"].read_text()
    assert [name for name, run in results.items() if replace_table(page, name, run) != page] == []
    missed = [name for name, run in results.items() if any(row.is_ok is False for row in run.rows)]
    assert [name for name in missed if f"<!-- bench.{name} -->" not in page] == []
