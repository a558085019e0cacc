"""Locking a daemon's code in memory. `tests/smallserver` tests the effect on a node."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.process

CAP_IPC_LOCK = 14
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


def has_ipc_lock(status: str) -> bool:
    """Return whether the contents of /proc/PID/status include the effective capability."""
    return bool(int(re.findall(r"CapEff:\s*(\w+)", status)[0], 16) >> CAP_IPC_LOCK & 1)


requires_ipc_lock = pytest.mark.skipif(
    not has_ipc_lock(Path("/proc/self/status").read_text()), reason="requires CAP_IPC_LOCK"
)


@requires_ipc_lock
def test_code_is_locked_but_not_the_heap() -> None:
    smaps = run()
    assert "lo" in get_flags(smaps, r"r-xp.*python")
    assert "lo" in get_flags(smaps, r"r-xp.*/libc\.")
    assert "lo" not in get_flags(smaps, r"\[heap\]")


def test_daemon_starts_without_permission_to_lock() -> None:
    setup = "resource.setrlimit(resource.RLIMIT_MEMLOCK, (0, 0)); os.setuid(os.getuid() or 65534)"
    assert "code=unlocked why=mlock2 failed: Operation not permitted" in run(setup)


@requires_ipc_lock
@pytest.mark.parametrize("is_cleared", [False, True])
def test_children_inherit_the_capability_unless_cleared(is_cleared: bool) -> None:
    script = f"""
import subprocess
from skep.runtime.memlock import clear_ambient_capabilities
if {is_cleared}: clear_ambient_capabilities()
print(open("/proc/self/status").read(), end="CHILD", flush=True)
subprocess.run(("cat", "/proc/self/status"))
"""
    # With `noroot`, root gets only ambient capabilities, like the manager's user.
    names = "+ipc_lock,+dac_override"
    setpriv = ("setpriv", "--securebits=+noroot", f"--inh-caps={names}", f"--ambient-caps={names}")
    output = subprocess.check_output((*setpriv, sys.executable, "-c", script), text=True)
    assert [has_ipc_lock(status) for status in output.split("CHILD")] == [True, not is_cleared]
