"""Simulated machines for `skep init` and `skep join`, each a directory and an address.

There is no systemd, so this module starts and stops their daemons.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from skep.discovery.local import core, home, procs
from tests.support import forked
from tests.support.commands import Commands
from tests.support.local_cluster import eventually

MODULES = {
    "manager": "skep.manager.main",
    "netproxy": "skep.netproxy.main",
    "agent": "skep.worker.main",
}
STOP_S = 20.0
SOON_S = 60.0


class DirectoryMachine(Commands):
    """A machine that keeps all of Skep's files in the directory `root`.

    `files` is where the test finds them, if the machine has a mount namespace of its own.
    """

    def __init__(self, name: str, address: str, root: Path, files: Path | None = None) -> None:
        self.name, self.address, self.root = name, address, root
        self.files = files or root
        self.files.mkdir(parents=True)
        self.processes: dict[str, forked.Program | subprocess.Popen[bytes]] = {}
        environ = {
            **os.environ,
            "SKEP_ROOT": str(self.root),
            "SKEP_HOME": str(self.root / "home"),
            "SKEP_CONFIG": str(self.root / "contexts.json"),
            "NO_COLOR": "1",
        }
        super().__init__(environ)

    def config(self, program: str) -> Path:
        """Return the path of a daemon's configuration file."""
        return self.files / f"etc/skep/{program}.json"

    def configure(self, program: str, **settings: object) -> None:
        """Change settings in a daemon's configuration file."""
        path = self.config(program)
        path.write_text(json.dumps(json.loads(path.read_text()) | settings))

    def init(self, *flags: str) -> None:
        """Run `skep init` with the machine's name and address. No daemon is started."""
        self.skep("init", "--name", self.name, "--advertise-addr", self.address, *flags)

    def log(self, program: str) -> str:
        """Return the contents of a daemon's log."""
        return (self.files / f"{program}.log").read_text(errors="replace")

    def start(self, *programs: str) -> None:
        """Start the given daemons, or by default all that have a configuration file."""
        for program in programs or tuple(p for p in MODULES if self.config(p).exists()):
            command = (*self._prefix, sys.executable, "-P", "-m", MODULES[program])
            config = f"{self.root}/etc/skep/{program}.json"
            with (self.files / f"{program}.log").open("ab") as log:
                self.processes[program] = forked.start(
                    (*command, "--config", config), log, self.environ, self.root
                )

    def stop(self) -> None:
        """Stop all of the machine's daemons."""
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            try:
                process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self.processes.clear()


def _kill_leftovers(directory: Path) -> None:
    """Kill the tasks and DNS processes, which outlive the daemons. Each leads a process group."""
    for pid, arguments in procs.command_lines():
        if pid != os.getpid() and any(str(directory) in word for word in arguments):
            with contextlib.suppress(ProcessLookupError):
                if os.getpgid(pid) == pid:
                    os.killpg(pid, signal.SIGKILL)


@contextmanager
def machines(directory: Path, count: int) -> Iterator[tuple[DirectoryMachine, ...]]:
    """Create `count` machines at loopback addresses that no other cluster on this host uses."""
    for block in reversed(core.BLOCKS):
        with home.reserve_block(block) as is_free:
            if not is_free or home.is_listening(block, core.Ports()):
                continue
            created = tuple(
                DirectoryMachine(f"n{n}", f"127.{block}.0.{n}", directory / f"n{n}")
                for n in range(1, count + 1)
            )
            try:
                yield created
            finally:
                for machine in created:
                    machine.stop()
                _kill_leftovers(directory)
            return
    raise AssertionError("no free block of loopback addresses")


def nodes(manager: DirectoryMachine) -> dict[str, str]:
    """Return the node states by name, or {} while no manager responds."""
    result = manager.run("node", "ls", "--format", "json")
    return {row["name"]: row["status"] for row in json.loads(result.stdout or "[]")}


def join(manager: DirectoryMachine, machine: DirectoryMachine, role: str) -> None:
    """Join a machine to the cluster, and wait until it is ready."""
    token = manager.skep("join-token", role, "-q").strip()
    flags = ("--name", machine.name, "--advertise-addr", machine.address)
    machine.skep("join", *flags, token, manager.address)
    # The command is idempotent.
    machine.skep("join", *flags, token, manager.address)
    machine.start()
    eventually(lambda: nodes(manager).get(machine.name) == "ready", SOON_S, f"{machine.name} joins")
