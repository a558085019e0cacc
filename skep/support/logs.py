"""Reads the logs of the Skep daemons on this machine."""

from __future__ import annotations

import json
import subprocess
from collections import deque
from datetime import UTC, datetime
from pathlib import Path

from skep import portability
from skep.errors import OperationError

JOURNAL_TIMEOUT_S = 60.0


def read_file(path: Path, tail: int) -> list[str]:
    """Return the last `tail` lines of a log file. Raises OSError."""
    with path.open(encoding="utf-8", errors="replace") as file:
        return [line.rstrip("\n") for line in deque(file, tail)]


def read_journal(unit: str, tail: int) -> list[str]:
    """Return a systemd unit's last `tail` journal entries, in the format of Skep's log files.

    Raises:
        OSError: journalctl is not installed.
        OperationError: The journal cannot be read, or has no entries for the unit.
    """
    command = ("journalctl", f"--unit={unit}", f"--lines={tail}", "--output=json", "--all", "-q")
    try:
        result = subprocess.run(
            (*command, "--output-fields=MESSAGE"),
            capture_output=True,
            timeout=JOURNAL_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise OperationError("journalctl timed out") from None
    if result.returncode or not result.stdout:
        hint = "; run this command as root" if portability.get_user_id() else ""
        raise OperationError(f"the journal has no readable entries{hint}")
    return [_format_entry(line) for line in result.stdout.splitlines()]


def _format_entry(line: bytes) -> str:
    entry = json.loads(line)
    time = datetime.fromtimestamp(int(entry["__REALTIME_TIMESTAMP"]) / 1e6, UTC)
    return f"at={time.isoformat(timespec='milliseconds')} {entry.get('MESSAGE')}"


def read_unit_status(unit: str) -> dict[str, str]:
    """Return a unit's state, restart count and last exit status, or {} without systemd."""
    properties = "ActiveState,SubState,Result,NRestarts,ExecMainStatus,ActiveEnterTimestamp"
    command = ("systemctl", "show", f"--property={properties}", unit)
    try:
        result = subprocess.run(
            command, capture_output=True, text=True, timeout=JOURNAL_TIMEOUT_S, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return {}
    return dict(line.partition("=")[::2] for line in result.stdout.splitlines())
