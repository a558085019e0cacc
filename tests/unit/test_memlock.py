"""Locking a daemon's code in memory. `tests/smallserver` tests the effect on a node."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

pytestmark = pytest.mark.process

SCRIPT = """
import logging, os, resource, sys
from skep.runtime.memlock import lock_code
logging.basicConfig(level="INFO", stream=sys.stdout)
{setup}
lock_code()
print(open("/proc/self/smaps").read())
"""


def run(setup: str = "") -> str:
    return subprocess.check_output((sys.executable, "-c", SCRIPT.format(setup=setup)), text=True)


def get_flags(smaps: str, header: str) -> set[str]:
    """Return the flags of the first mapping with a header that matches a pattern."""
    return set(re.findall(rf"{header}(?s:.*?)VmFlags:(.*)", smaps)[0].split())


@pytest.mark.skipif(os.geteuid() != 0, reason="requires CAP_IPC_LOCK")
def test_code_is_locked_but_not_the_heap() -> None:
    smaps = run()
    assert "lo" in get_flags(smaps, r"r-xp.*python")
    assert "lo" in get_flags(smaps, r"r-xp.*/libc\.")
    assert "lo" not in get_flags(smaps, r"\[heap\]")


def test_daemon_starts_without_permission_to_lock() -> None:
    setup = "resource.setrlimit(resource.RLIMIT_MEMLOCK, (0, 0)); os.setuid(os.getuid() or 65534)"
    assert "code=unlocked why=mlock2 failed: Operation not permitted" in run(setup)
