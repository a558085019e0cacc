"""Managers as separate processes that a test can kill, suspend and start."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from skep.domain.identity import Role
from tests.support import forked
from tests.support.identities import Identities
from tests.support.loopback import own_host

STOP_S = 20.0
LOG_LINES = 40


class Managers:
    """A cluster of managers only. `prefixes` has a command prefix for each manager."""

    def __init__(
        self, directory: Path, count: int = 3, prefixes: Sequence[tuple[str, ...]] = ()
    ) -> None:
        host = own_host()
        self.names = tuple(f"m{number}" for number in range(1, count + 1))
        self.addresses = tuple(f"{host}:{7400 + 10 * index}" for index in range(count))
        self._directory = directory
        self._prefixes = tuple(prefixes) or ((),) * count
        self._processes: dict[str, forked.Program | subprocess.Popen[bytes]] = {}
        self.identities = identities = Identities(directory / "identities")
        self.admin = str(identities.make(Role.ADMIN, "admin"))
        rows = {
            str(index + 1): {
                "raft": f"{host}:{7401 + 10 * index}",
                "control": self.addresses[index],
                "node_id": name,
                "name": name,
            }
            for index, name in enumerate(self.names)
        }
        for index, name in enumerate(self.names):
            config = {
                **rows[str(index + 1)],
                "cluster_id": "c1",
                "raft_id": index + 1,
                "metrics": f"{host}:{7402 + 10 * index}",
                "peers": {raft_id: row for raft_id, row in rows.items() if row["name"] != name},
                "data_dir": str(directory / name),
                "identity": str(identities.bootstrap_manager(name)),
                "block": 200,
                "is_local": True,
            }
            (directory / f"{name}.json").write_text(json.dumps(config))

    def __enter__(self) -> Managers:
        for name in self.names:
            self.start(name)
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is not None:
            self._print_logs()
        for process in self._processes.values():
            process.send_signal(signal.SIGCONT)
            process.kill()
            process.wait(STOP_S)

    def _print_logs(self) -> None:
        for name, process in self._processes.items():
            lines = (self._directory / f"{name}.log").read_text(errors="replace").splitlines()
            print(f"{name} (exit code {process.poll()}):", *lines[-LOG_LINES:], sep="\n")

    def pid(self, name: str) -> int:
        """Return the PID of a running manager."""
        process = self._processes[name]
        assert process.poll() is None, f"{name} exited: see {self._directory / name}.log"
        return process.pid

    def command(self, name: str) -> tuple[str, ...]:
        """Return a manager's command line."""
        config = str(self._directory / f"{name}.json")
        prefix = self._prefixes[self.names.index(name)]
        return (*prefix, sys.executable, "-m", "skep.manager.main", "--config", config)

    def start(self, name: str) -> None:
        """Start a stopped manager."""
        with (self._directory / f"{name}.log").open("ab") as log:
            self._processes[name] = forked.start(self.command(name), log)

    def send(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a manager. After SIGKILL, wait for it to exit."""
        process = self._processes[name]
        assert process.poll() is None, f"{name} exited: see {self._directory / name}.log"
        process.send_signal(number)
        if number is signal.SIGKILL:
            process.wait(STOP_S)
