"""Exit codes of tasks, as all engines report them."""

from __future__ import annotations

from skep.domain import wire_text
from skep.domain.signals import signal_name

EXIT_SIGNAL_BASE = 128
EXIT_KILLED = EXIT_SIGNAL_BASE + 9


def describe_exit(exit_code: int) -> str:
    """An exit code in words; empty for success.

    A shell reports a signal as 128 + its number. A program may exit with such a code as well, which
    looks the same.
    """
    if exit_code == 0:
        return ""
    number = exit_code - EXIT_SIGNAL_BASE
    if 0 < number <= 64:
        return f"killed by signal {number} ({signal_name(number)})"
    return f"{wire_text.EXIT_CODE} {exit_code}"
