"""Prompts on the terminal. Callers check that stdin is a terminal."""

from __future__ import annotations

import contextlib
import signal
import sys
import threading
from collections.abc import Iterator

from skep.cli.terminal import output


def read_line(question: str) -> str:
    """Print a question, and return the user's input without surrounding whitespace."""
    with _interruptible():
        output.note(question)
        return sys.stdin.readline().strip()


def is_confirmed(question: str) -> bool:
    """Ask a yes-or-no question. The default is no."""
    return read_line(f"{question} [y/N]").lower() in ("y", "yes")


def read_password(question: str) -> str:
    """Print a question, and return the user's input without echoing it."""
    import getpass

    with _interruptible():
        return getpass.getpass(question, stream=sys.stderr)


@contextlib.contextmanager
def _interruptible() -> Iterator[None]:
    """Make Ctrl-C raise KeyboardInterrupt.

    In `asyncio.run`, the first Ctrl-C only cancels the main task, which a blocking read ignores.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous)
