"""Bounded shutdown of Skep's daemons.

`asyncio.Runner` cancels the remaining tasks once, and then waits for them without a time limit. A
task that keeps waiting after it is canceled therefore keeps the process alive.
"""

from __future__ import annotations

import asyncio
import faulthandler
import logging
import signal
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

log = logging.getLogger(__name__)

# Time for a canceled task to clean up before it is canceled again.
CLEANUP_S = 2.0
# Longer than an orderly shutdown, and shorter than the 90 s after which systemd kills a service
# without showing where it was stuck.
EXIT_DEADLINE_S = 45.0

T = TypeVar("T")


def run_daemon(runner: asyncio.Runner, main: Coroutine[Any, Any, T]) -> T:
    """Run `main`, cancel the remaining tasks until they finish, and close the runner."""
    with runner:
        try:
            return runner.run(main)
        finally:
            runner.run(_cancel_remaining_tasks())


def stop_on_signals(stop: Callable[[], None]) -> None:
    """Call `stop` on SIGTERM and SIGINT.

    If the process is still running `EXIT_DEADLINE_S` later, it writes the stacks of its threads to
    standard error and exits with status 1. This is safe, because daemons may be killed at any time.
    """

    def on_signal() -> None:
        faulthandler.dump_traceback_later(EXIT_DEADLINE_S, exit=True)
        stop()

    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, on_signal)


async def _cancel_remaining_tasks() -> None:
    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in tasks:
            task.cancel()
        _, pending = await asyncio.wait(tasks, timeout=CLEANUP_S)
        for task in pending:
            log.warning("task=%s did not stop in time", task.get_name())
