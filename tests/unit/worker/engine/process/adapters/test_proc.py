"""Tests that signals never reach a process that has reused a PID."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator

import pytest

from skep.domain.base import replace
from skep.worker.engine.adapters import procfs
from skep.worker.engine.adapters.procfs import read_boot_id
from skep.worker.engine.process.adapters import proc
from skep.worker.engine.process.core.records import MainProcess

pytestmark = [pytest.mark.slow, pytest.mark.process]


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    process = subprocess.Popen(("sleep", "1000"), start_new_session=True)
    yield process
    process.kill()
    process.wait()


def identity(pid: int) -> MainProcess:
    stat = procfs.read_stat(pid)
    assert stat is not None
    return MainProcess(
        boot_id=read_boot_id(),
        pid=pid,
        shim_pid=stat.parent,
        start_ticks=stat.start_ticks,
    )


def test_reused_pid_is_not_opened_or_signaled(sleeper: subprocess.Popen[bytes]) -> None:
    main = identity(sleeper.pid)
    earlier = replace(main, start_ticks=main.start_ticks - 1)
    assert proc.open_main(earlier) is None
    assert not proc.signal_main(earlier, signal.SIGKILL)
    proc.kill_sessions([earlier])
    # A shim never starts later than its task, but this process did.
    assert proc.open_shim(replace(earlier, shim_pid=sleeper.pid)) is None
    assert sleeper.poll() is None


def test_process_is_opened_and_signaled_by_identity(sleeper: subprocess.Popen[bytes]) -> None:
    main = identity(sleeper.pid)
    assert main.shim_pid == os.getpid()
    fd = proc.open_shim(main)
    assert fd is not None
    os.close(fd)
    assert proc.signal_main(main, signal.SIGCONT)
    proc.kill_sessions([main, replace(main, pid=1, start_ticks=-1)])
    assert sleeper.wait() == -signal.SIGKILL
    assert not proc.signal_main(main, signal.SIGKILL)
    proc.kill_sessions([main])
    proc.kill_sessions([])


def test_zombie_counts_as_exited(sleeper: subprocess.Popen[bytes]) -> None:
    main = identity(sleeper.pid)
    watched = proc.open_main(main)
    assert watched is not None
    sleeper.send_signal(signal.SIGKILL)
    proc.wait_for_all([watched], 10)
    os.close(watched)
    assert proc.open_main(main) is None
    proc.reap(sleeper.pid)
    proc.reap(sleeper.pid)
    sleeper.returncode = -signal.SIGKILL
