"""A machine on which the unmodified `skep init` and `skep join` run as root.

It shares the host's programs, but has separate processes and its own /etc, /run and /var/lib. Its
daemons are supervised by `bin/systemctl`.
"""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.booted import BootedSystem, remove_cgroups
from tests.support.netns import Host, Namespace

_HERE = Path(__file__).resolve().parent
COMMAND_S = 120.0


class _TaskNamespace(Namespace):
    def __init__(self, path: Path) -> None:
        self.name, self.path = path.name, path


class SupervisedMachine(Host):
    """A machine whose daemons are supervised like systemd units. It starts powered off.

    Attributes:
        disk: The host directory with the machine's files, such as `etc/skep/agent.json`.
    """

    def __init__(self, prefix: str, name: str, disk: Path) -> None:
        super().__init__(prefix, name)
        self.disk = disk
        self._system: BootedSystem | None = None
        self._node_ids: set[str] = set()

    def power_on(self) -> None:
        """Boot the machine, which starts its enabled daemons."""
        init = (_HERE / "boot", self.disk, self.name)
        self._system = BootedSystem(self.path, init, self._environ)
        self.nft("table inet power\ndelete table inet power")

    def power_off(self) -> None:
        """Kill all processes, and drop all packets, in and out. The disk and interfaces remain."""
        if self._system is None:
            return
        # The kernel closes the sockets of killed processes, and peers must not hear about that.
        chains = (
            f"chain {hook} {{ type filter hook {hook} priority -450; drop; }};"
            for hook in ("prerouting", "postrouting")
        )
        self.nft(f"table inet power {{ {' '.join(chains)} }}")
        self._remember_node_id()
        self._system.kill()
        self._system = None
        for table in re.findall(r"^table \w+ skep\S*", self.configure("nft list tables"), re.M):
            self.nft(f"delete {table}")
        self.configure("for link in skep-ing skep-gw; do ip link delete $link || true; done")

    def finish_reboot(self, *, stays_off: bool = False) -> bool:
        """Power cycle the machine if it has run `systemctl reboot`, and return whether it has."""
        request = self.disk / "var/lib/root/rebooting"
        if not request.exists():
            return False
        self.power_off()
        request.unlink()
        if not stays_off:
            self.power_on()
        return True

    def execute(
        self, *command: str, within_s: float = COMMAND_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a command as root, and return the result regardless of the exit code."""
        assert self._system is not None, f"{self.name} is off"
        self._remember_node_id()
        return subprocess.run(
            (*self._system.enter, *command),
            env=self._environ,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=within_s,
        )

    def shell(self, script: str) -> str:
        """Run a shell script, which must succeed, and return its output."""
        return self._check(self.execute("sh", "-ec", script))

    def run(self, *words: str, within_s: float = COMMAND_S) -> subprocess.CompletedProcess[str]:
        """Run `skep words...`, and return the result regardless of the exit code."""
        return self.execute(sys.executable, "-P", "-m", "skep.cli.main", *words, within_s=within_s)

    def skep(self, *words: str, within_s: float = COMMAND_S) -> str:
        """Run `skep words...`, which must succeed, and return its output."""
        return self._check(self.run(*words, within_s=within_s))

    def rows(self, *words: str) -> list[dict[str, Any]]:
        """Run `skep words... --format json`, and return the parsed rows."""
        rows: list[dict[str, Any]] = json.loads(self.skep(*words, "--format", "json"))
        return rows

    def join(
        self, manager: SupervisedMachine, *flags: str, role: str = "worker", address: str = ""
    ) -> str:
        """Join the cluster of a manager, which is reachable at `address` if it is behind NAT."""
        token = manager.skep("join-token", role, "--quiet").strip()
        return self.skep("join", token, address or manager.address, *flags)

    def deploy(self, stack: str, content: dict[str, Any]) -> None:
        """Deploy a stack, and wait until it has converged."""
        (self.disk / f"var/lib/root/{stack}.yml").write_text(json.dumps(content))
        self.skep("stack", "deploy", "-c", f"/var/lib/root/{stack}.yml", stack)

    def start_docker(self) -> None:
        """Start a Docker engine, also at every later boot."""
        self.shell(
            "systemctl enable docker; timeout 60 sh -c 'until docker info; do sleep 0.2; done'"
        )

    def task_namespace(self) -> Namespace:
        """Return the network namespace of the machine's only task."""
        assert self._system is not None, f"{self.name} is off"
        (path,) = self._system.path("/run/skep").glob("*/netns/*")
        return _TaskNamespace(path)

    def read_log(self, unit: str) -> str:
        """Return everything that a daemon, such as "skep-netproxy", has logged."""
        path = self.disk / f"var/log/{unit}.log"
        return path.read_text(errors="replace") if path.exists() else ""

    def remove(self) -> None:
        self.power_off()
        remove_cgroups(f"skep/{node_id}" for node_id in self._node_ids)
        super().remove()

    @property
    def _environ(self) -> dict[str, str]:
        return {
            "PATH": f"{_HERE}/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": "/var/lib/root",
            "NO_COLOR": "1",
            "MACHINE_PYTHON": sys.executable,
        }

    def _remember_node_id(self) -> None:
        with contextlib.suppress(OSError, ValueError):
            self._node_ids.add(
                json.loads((self.disk / "etc/skep/agent.json").read_text())["node_id"]
            )

    def _check(self, result: subprocess.CompletedProcess[str]) -> str:
        output = result.stderr + result.stdout
        assert result.returncode == 0, f"{self.name}: {shlex.join(result.args)}: {output}"
        return result.stdout
