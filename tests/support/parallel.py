"""A pytest plugin that makes pytest-xdist safe for tests that start clusters."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

E2E = Path(__file__).parents[1] / "e2e"
UNIT = E2E.with_name("unit")
# Time for a worker to remove its clusters and container engines.
CLEANUP_TIMEOUT_S = 180.0


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Give each worker a separate session, so that only the controller interrupts it."""
    if hasattr(config, "workerinput"):
        # Tests look for node names in text with paths, and "popen-gw1" contains one.
        directory = Path(config.option.basetemp)
        config.option.basetemp = directory.with_name(directory.name.removeprefix("popen-gw"))
        os.setsid()
        # Linux divides CPU time between sessions (autogroups), and a new one ignores `nice`.
        with contextlib.suppress(OSError):
            Path("/proc/self/autogroup").write_text(str(os.nice(0)))
    else:
        config.pluginmanager.register(Workers())


def pytest_collectstart(collector: pytest.Collector) -> None:
    """Show the first worker's progress: compiling all unit tests can take a minute."""
    worker = getattr(collector.config, "workerinput", {}).get("workerid")
    if worker == "gw0" and collector.path.parent == UNIT and collector.path.is_dir():
        print(f"collecting {collector.nodeid}", file=sys.stderr, flush=True)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let one worker at a time import a test module, so that the rest find it compiled."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Keep tests that share fixtures on one worker: a file, or a directory of end-to-end tests."""
    scope = item.path.parent if E2E in item.path.parents else item.path
    item.add_marker(pytest.mark.xdist_group(str(scope)))


class Workers:
    """Lets interrupted workers tear down their fixtures. pytest-xdist kills them after 10 s."""

    def __init__(self) -> None:
        self._pids: dict[Any, int] = {}

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        """Look up the PID of a new worker."""
        channel = node.gateway.remote_exec("import os; channel.send(os.getpid())")
        self._pids[node] = channel.receive()
        channel.waitclose()

    def pytest_keyboard_interrupt(self) -> None:
        """Interrupt the running workers, and wait for them to finish."""
        running = [node for node in self._pids if not node.channel.isclosed()]
        for node in running:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pids[node], signal.SIGINT)
        for node in running:
            with contextlib.suppress(OSError, EOFError, node.channel.RemoteError):
                node.channel.waitclose(CLEANUP_TIMEOUT_S)
