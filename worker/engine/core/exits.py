"""Task exit codes, in the form that all engines report."""

from __future__ import annotations

from skep.domain import wire_text
from skep.domain.signals import signal_name

EXIT_SIGNAL_BASE = 128
EXIT_KILLED = EXIT_SIGNAL_BASE + 9


def describe_exit(exit_code: int) -> str:
    """Return a description of an exit code, or "" for success.

    Shells report termination by a signal as 128 plus the signal number. This is indistinguishable
    from a process that exits with the same code.
    """
    if exit_code == 0:
        return ""
    number = exit_code - EXIT_SIGNAL_BASE
    if 0 < number <= 64:
        return f"killed by signal {number} ({signal_name(number)})"
    return f"{wire_text.EXIT_CODE} {exit_code}"
