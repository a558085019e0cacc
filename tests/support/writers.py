"""Scripts that write to a shared volume. Each runs as a task.

    writers.py together DIR NOTES   Two tasks write to the same files concurrently. Then one reads
                                    a file that the other replaces, and writes the number of stale
                                    reads to NOTES/stale.
    writers.py synced DIR NOTES     Write and sync lines, and record acknowledged lines in NOTES.

NOTES is a directory outside the shared volume that all tasks can access.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
import sys
import time
from pathlib import Path

LINES, ROWS, REPLACEMENTS = 200, 40, 16
# Batched because each transaction takes several round trips between the nodes.
ROWS_AT_ONCE = 4


def together(directory: Path, notes: Path) -> None:
    """Append to an open file, insert into a table, and replace a file, alongside another task."""
    slot = os.environ["SKEP_TASK_SLOT"]
    (notes / f"ready-{slot}").touch()
    while len(list(notes.glob("ready-*"))) < 2:
        time.sleep(0.01)
    file = os.open(directory / "lines", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    for number in range(LINES):
        os.write(file, f"{slot} {number}\n".encode())
    os.close(file)
    table = sqlite3.connect(directory / "rows", timeout=120.0)
    table.execute("create table if not exists t (slot, number)")
    for start in range(0, ROWS, ROWS_AT_ONCE):
        rows = ((slot, number) for number in range(start, start + ROWS_AT_ONCE))
        table.executemany("insert into t values (?, ?)", rows)
        table.commit()
    table.close()
    for name in ("written", "read"):
        with contextlib.suppress(FileExistsError):
            os.mkfifo(notes / name)
    (replace if slot == "1" else read_replaced)(directory / "replaced", notes)


def content(number: int) -> str:
    """Return content whose length alternates between short and long every two numbers."""
    return f"{number:08d}" * (20_000 if number & 2 else 1)


def replace(file: Path, notes: Path) -> None:
    """Replace a file repeatedly, waiting each time until the other task has read it."""
    with (notes / "written").open("w", 1) as written, (notes / "read").open() as read:
        for number in range(REPLACEMENTS):
            file.write_text(content(number))
            written.write("\n")
            read.readline()


def read_replaced(file: Path, notes: Path) -> None:
    """Read the file immediately after each replacement, and record the number of stale reads."""
    stale = 0
    with (notes / "written").open() as written, (notes / "read").open("w", 1) as read:
        for number in range(REPLACEMENTS):
            written.readline()
            stale += file.read_text() != content(number)
            read.write("\n")
    (notes / "stale").write_text(str(stale))


def synced(directory: Path, notes: Path) -> None:
    """Append and sync lines until a write fails."""
    name = os.environ["SKEP_TASK_ID"]
    file = os.open(directory / name, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    with (notes / name).open("w", buffering=1) as noted:
        number = 0
        while True:
            os.write(file, f"{number}\n".encode())
            os.fsync(file)
            noted.write(f"{number}\n")
            number += 1
            time.sleep(0.1)


if __name__ == "__main__":
    work = together if sys.argv[1] == "together" else synced
    work(Path(sys.argv[2]), Path(sys.argv[3]))
