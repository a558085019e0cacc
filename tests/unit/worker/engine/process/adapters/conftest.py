"""Fixtures for the process engine tests.

Signals that nohup or a background job ignores are reset. Otherwise the engine would reset them in
its tasks, using different command lines than usual.
"""

from __future__ import annotations

import shutil
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

_OFTEN_IGNORED = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTTOU)


@pytest.fixture(autouse=True)
def no_ignored_signals() -> Iterator[None]:
    ignored = [signum for signum in _OFTEN_IGNORED if signal.getsignal(signum) is signal.SIG_IGN]
    for signum in ignored:
        signal.signal(signum, signal.SIG_DFL)
    yield
    for signum in ignored:
        signal.signal(signum, signal.SIG_IGN)


@pytest.fixture
def world_writable_dir() -> Iterator[Path]:
    """Create a world-writable directory, because other users cannot access pytest's."""
    directory = Path(tempfile.mkdtemp(prefix="skep-open-", dir="/tmp"))
    directory.chmod(0o1777)
    yield directory
    shutil.rmtree(directory)
