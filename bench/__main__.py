"""Run all benchmarks in sequence and update their tables in docs/.

`figures.json` stores the results of the last release. Significant changes from those results are
reported. The file and the tables are then updated, to be committed with the next release.
"""

from __future__ import annotations

import argparse
import datetime
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

import msgspec

from bench import machine
from bench.report import MISSED, Effort, Row, show
from bench.tables import BenchmarkRun, differences, replace_table

ROOT = Path(__file__).parent.parent
RESULTS_FILE = Path(__file__).with_name("figures.json")
NAMES = (
    *("cli", "cluster", "rollout", "switchover", "failover", "schedule", "autoscale", "neighbours"),
    *("store", "storage", "steady", "swarm", "swarm.changes", "swarm.growth", "swarm.mass_loss"),
    *("net", "paths", "mesh", "changes", "dns", "ingress", "routes", "canary", "sleep"),
    *("containers", "images", "edits", "volumes", "moves", "dockerapi", "history", "logs", "ui"),
    "ssh",
)


def main() -> None:
    """Run the selected benchmarks and save their results."""
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"default: {' '.join(NAMES)}")
    parser.add_argument(
        "--once", action="store_true", help="measure each row once, as a smoke test"
    )
    arguments = parser.parse_args()
    if unknown := ", ".join(sorted({*arguments.names} - {*NAMES})):
        parser.error(f"unknown benchmark: {unknown} (available: {' '.join(NAMES)})")
    effort = Effort.ONCE if arguments.once else Effort.FULL
    if effort is Effort.FULL:
        print(machine.describe())
    broken = [name for name in arguments.names or NAMES if not _run(name, effort)]
    if broken:
        sys.exit(f"failed: {' '.join(broken)}")


def _run(name: str, effort: Effort) -> bool:
    """Run one benchmark and return whether every row was either measured or skipped."""
    flags = () if effort is Effort.FULL else ("--once",)
    command = (sys.executable, "-m", f"bench.{name}", "--json", *flags)
    rows = []

    def read(lines: IO[bytes]) -> Iterator[Row]:
        for line in lines:
            rows.append(msgspec.json.decode(line, type=Row))
            yield rows[-1]

    print(f"\n== {name}", flush=True)
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        show(read(process.stdout), as_json=False)
    if any(row.is_broken for row in rows) or process.returncode not in (0, MISSED):
        return False
    if effort is Effort.FULL:
        save_results(name, [row for row in rows if row.skep is not None])
    return True


def save_results(name: str, rows: Sequence[Row]) -> None:
    """Report changes from the stored results, then replace them and update the tables."""
    results = msgspec.json.decode(RESULTS_FILE.read_bytes(), type=dict[str, BenchmarkRun])
    if name in results:
        print(*differences(results[name], rows), sep="\n", flush=True)
    if not rows:
        return
    today = datetime.datetime.now(datetime.UTC).date().isoformat()
    results[name] = BenchmarkRun(today, machine.describe(), tuple(rows))
    RESULTS_FILE.write_bytes(
        msgspec.json.format(msgspec.json.encode(results, order="sorted"), indent=1)
    )
    for page in (ROOT / "docs").rglob("*.md"):
        page.write_text(replace_table(page.read_text(), name, results[name]))


if __name__ == "__main__":
    main()
