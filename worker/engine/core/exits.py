"""Task exit codes, in the form that all engines report."""

from __future__ import annotations

from skep.domain.signals import signal_name

EXIT_SIGNAL_BASE = 128
EXIT_KILLED = EXIT_SIGNAL_BASE + 9


def describe_signal(exit_code: int) -> str:
    """Describe the signal that an exit code stands for, or return "" if it stands for none.

    Shells report termination by a signal as 128 plus the signal number. This is indistinguishable
    from a process that exits with the same code.
    """
    number = exit_code - EXIT_SIGNAL_BASE
    return f"killed by signal {number} ({signal_name(number)})" if 0 < number <= 64 else ""


def describe_exit(exit_code: int) -> str:
    """Return a description of an exit code, or "" for success."""
    return (describe_signal(exit_code) or f"exit code {exit_code}") if exit_code else ""
