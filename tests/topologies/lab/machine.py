"""A machine on which the unmodified `skep init` and `skep join` run as root.

It shares the host's programs, but has separate processes and its own /etc, /run and /var/lib. Its
daemons are supervised by `bin/systemctl`.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.topologies.lab.network import Host, Namespace

_HERE = Path(__file__).resolve().parent
_CGROUPS = Path("/sys/fs/cgroup")
COMMAND_S = 120.0


class _TaskNamespace(Namespace):
    def __init__(self, path: Path) -> None:
        self.name, self.path = path.name, path


class Machine(Host):
    """A machine, which starts powered off.

    Attributes:
        disk: The host directory with the machine's files, such as `etc/skep/agent.json`.
        python: The interpreter of commands and daemons. A change takes effect when they restart.
    """

    def __init__(self, prefix: str, name: str, disk: Path) -> None:
        super().__init__(prefix, name)
        self.disk = disk
        self._unshare: subprocess.Popen[str] | None = None
        self._init_pid = 0
        self._node_ids: set[str] = set()

    def power_on(self) -> None:
        """Boot the machine, which starts its enabled daemons."""
        namespaces = ("--mount", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child")
        command = ("unshare", *namespaces, _HERE / "boot", self.disk, self.name)
        self._unshare = subprocess.Popen(
            ("nsenter", f"--net={self.path}", *command),
            env=self._environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self._unshare.stdout is not None
        assert self._unshare.stdout.readline() == "booted\n", f"{self.name} did not boot"
        pid = self._unshare.pid
        self._init_pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
        self.nft("table inet power\ndelete table inet power")

    def power_off(self) -> None:
        """Kill all processes, and drop all packets, in and out. The disk and interfaces remain."""
        if self._unshare is None:
            return
        # The kernel closes the sockets of killed processes, and peers must not hear about that.
        chains = (
            f"chain {hook} {{ type filter hook {hook} priority -450; drop; }};"
            for hook in ("prerouting", "postrouting")
        )
        self.nft(f"table inet power {{ {' '.join(chains)} }}")
        self._remember_node_id()
        # A signal that interrupts the tests also reaches the machines.
        with contextlib.suppress(ProcessLookupError):
            os.kill(self._init_pid, signal.SIGKILL)
        self._unshare.communicate()
        self._unshare = None
        # Closed sockets would retransmit their FINs after the next boot.
        self.configure("ss --kill --tcp")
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
        assert self._unshare is not None, f"{self.name} is off"
        self._remember_node_id()
        namespaces = ("--mount", "--uts", "--ipc", "--pid", "--net")
        return subprocess.run(
            ("nsenter", f"--target={self._init_pid}", *namespaces, *command),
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

    def join(self, manager: Machine, *flags: str, role: str = "worker", address: str = "") -> str:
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
        (path,) = Path(f"/proc/{self._init_pid}/root/run/skep").glob("*/netns/*")
        return _TaskNamespace(path)

    def read_log(self, unit: str) -> str:
        """Return everything that a daemon, such as "skep-netproxy", has logged."""
        path = self.disk / f"var/log/{unit}.log"
        return path.read_text(errors="replace") if path.exists() else ""

    def remove(self) -> None:
        self.power_off()
        # Cgroups belong to the host, and outlive the machine.
        for node_id in self._node_ids:
            for root in (*_CGROUPS.glob(f"skep/{node_id}"), *_CGROUPS.glob(f"*/skep/{node_id}")):
                for directory, _, _ in os.walk(root, topdown=False):
                    with contextlib.suppress(OSError):
                        os.rmdir(directory)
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
