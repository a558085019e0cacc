"""Daemons exit even if their tasks or threads do not cooperate."""

from __future__ import annotations

import subprocess
import sys

import pytest

PRELUDE = """
import asyncio, os, signal, threading
from skep.runtime import shutdown
shutdown.CLEANUP_S = 0.01
"""


def run_script(script: str) -> subprocess.CompletedProcess[str]:
    command = (sys.executable, "-c", PRELUDE + script)
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.slow
def test_task_that_waits_after_cancellation_is_canceled_again() -> None:
    result = run_script("""
async def linger():
    try:
        await asyncio.Future()
    finally:
        await asyncio.Future()

async def main():
    task = asyncio.create_task(linger(), name="lingering")
    await asyncio.sleep(0)
    return 7

raise SystemExit(shutdown.run_daemon(asyncio.Runner(), main()))
""")
    assert result.returncode == 7
    assert "task=lingering did not stop in time" in result.stderr


@pytest.mark.slow
def test_blocked_shutdown_exits_with_a_stack_trace() -> None:
    result = run_script("""
shutdown.EXIT_DEADLINE_S = 0.5

async def stuck_main():
    stop = asyncio.Event()
    shutdown.stop_on_signals(stop.set)
    os.kill(os.getpid(), signal.SIGTERM)
    await stop.wait()
    threading.Event().wait()

shutdown.run_daemon(asyncio.Runner(), stuck_main())
""")
    assert result.returncode == 1
    assert "Timeout" in result.stderr
    assert "most recent call first" in result.stderr
