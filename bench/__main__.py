"""`python -m bench`: all benchmarks, one after the other, and their tables in docs/.

`figures.json` keeps the figures of the last release. What differs from them notably is named; then
the file and the tables have the new ones, to be committed with the next release.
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
from bench.tables import Measured, differences, put_in

ROOT = Path(__file__).parent.parent
KEPT = Path(__file__).with_name("figures.json")
NAMES = (
    *("cli", "cluster", "rollout", "schedule", "neighbours"),
    *("store", "storage", "steady", "swarm", "swarm.growth"),
    *("net", "changes", "dns", "ingress"),
    *("containers", "images", "edits", "volumes", "dockerapi", "history", "ui"),
)


def main() -> None:
    """Run them, and write what they have found."""
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"default: {' '.join(NAMES)}")
    parser.add_argument("--once", action="store_true", help="only show that all can still run")
    arguments = parser.parse_args()
    if unknown := ", ".join(sorted({*arguments.names} - {*NAMES})):
        parser.error(f"there is no benchmark {unknown}; there are {' '.join(NAMES)}")
    effort = Effort.ONCE if arguments.once else Effort.FULL
    if effort is Effort.FULL:
        print(machine.described())
    broken = [name for name in arguments.names or NAMES if not _run(name, effort)]
    if broken:
        sys.exit(f"failed: {' '.join(broken)}")


def _run(name: str, effort: Effort) -> bool:
    """One benchmark. Returns whether each row was measured, or says what the machine lacks."""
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
        show(read(process.stdout), is_json=False)
    if any(row.is_broken for row in rows) or process.returncode not in (0, MISSED):
        return False
    if effort is Effort.FULL:
        _keep(name, [row for row in rows if row.skep is not None])
    return True


def _keep(name: str, rows: Sequence[Row]) -> None:
    """Compare with what is kept, and keep these instead."""
    kept = msgspec.json.decode(KEPT.read_bytes(), type=dict[str, Measured])
    if name in kept:
        print(*differences(kept[name], rows), sep="\n", flush=True)
    if not rows:
        return
    today = datetime.datetime.now(datetime.UTC).date().isoformat()
    kept[name] = Measured(today, machine.described(), tuple(rows))
    KEPT.write_bytes(msgspec.json.format(msgspec.json.encode(kept, order="sorted"), indent=1))
    for page in (ROOT / "docs").glob("*.md"):
        page.write_text(put_in(page.read_text(), name, kept[name]))


if __name__ == "__main__":
    main()
