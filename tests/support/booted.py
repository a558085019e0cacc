"""Boots a simulated machine in its own mount, UTS, IPC and PID namespaces."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")
_NAMESPACES = ("--mount", "--uts", "--ipc", "--pid")
# Killing the first process waits for all others, and for their file systems to be unmounted.
_KILL_S = 300.0


class BootedSystem:
    """The processes of a machine, from its boot until its power fails.

    Args:
        network: The machine's network namespace, which outlives its power.
        init: The command of the first process. It prints "booted", and then keeps running.
        environ: That command's environment.

    Attributes:
        init_pid: The first process, as the host sees it.
        enter: A prefix that runs a command on the machine.
    """

    def __init__(
        self, network: Path, init: Sequence[str | Path], environ: Mapping[str, str]
    ) -> None:
        self._enter_network = ("nsenter", f"--net={network}")
        self._unshare = subprocess.Popen(
            (*self._enter_network, "unshare", *_NAMESPACES, "--mount-proc", "--kill-child", *init),
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
        )
        pid = self._unshare.pid
        try:
            assert self._unshare.stdout is not None
            assert self._unshare.stdout.readline() == b"booted\n", f"{network.name} did not boot"
            self.init_pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
        except BaseException:
            self._unshare.kill()
            self._unshare.communicate(timeout=_KILL_S)
            raise
        self.enter = ("nsenter", f"--target={self.init_pid}", *_NAMESPACES, "--net", "--")

    def path(self, path: str) -> Path:
        """Return the host path of an absolute path on the machine."""
        return Path(f"/proc/{self.init_pid}/root{path}")

    def kill(self) -> None:
        """Kill all processes. Cut the network first, or peers see their connections close."""
        # A signal that interrupts the tests also reaches the machines.
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.init_pid, signal.SIGKILL)
        self._unshare.communicate(timeout=_KILL_S)
        # Closed sockets would retransmit their FINs after the next boot.
        subprocess.run(
            (*self._enter_network, "ss", "--kill", "--tcp"), capture_output=True, check=True
        )


def remove_cgroups(names: Iterable[str]) -> None:
    """Remove empty cgroups from every hierarchy. They belong to the host, and outlive a machine."""
    for name in names:
        for hierarchy in (CGROUPS, *CGROUPS.iterdir()):
            for path, _, _ in os.walk(hierarchy / name, topdown=False):
                with contextlib.suppress(OSError):
                    os.rmdir(path)
