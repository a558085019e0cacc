"""Two networks with the same subnet, each with a client namespace and a server namespace."""

from __future__ import annotations

import json
import secrets
import select
import subprocess
import sys
from pathlib import Path
from typing import Any

CLIENT = "10.0.1.11"
SERVERS = ("10.0.1.21", "10.0.1.22", "10.0.1.23")
ELSEWHERE = "10.99.0.1"  # routable, but not on any network of a scope
PORT = 8080
DEADLINE_S = 30
_TASK = Path(__file__).with_name("task.py")


class Task:
    """A process in a network namespace and a cgroup. See task.py for its commands."""

    def __init__(self, namespace: str, cgroup: Path | None) -> None:
        # Avoid `ip netns exec`, which mounts a separate /sys without cgroups.
        enter = ["nsenter", f"--net=/run/netns/{namespace}"]
        command = [*enter, sys.executable, "-ISE", str(_TASK)]
        self._process = subprocess.Popen(
            [*command, *([str(cgroup)] if cgroup else [])],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def call(self, name: str, *arguments: Any) -> Any:
        """Call a function in task.py and return its result."""
        self.start_call(name, *arguments)
        return self.wait_for_result()

    def start_call(self, name: str, *arguments: Any) -> None:
        """Call a function in task.py without waiting for the result."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps([name, *arguments]) + "\n")
        self._process.stdin.flush()

    def wait_for_result(self) -> Any:
        """Wait for the pending call and return its result."""
        assert self._process.stdout is not None
        assert select.select([self._process.stdout], [], [], DEADLINE_S)[0], (
            "timed out waiting for the task"
        )
        line = self._process.stdout.readline()
        assert line, "the task exited"
        return json.loads(line)

    def close(self) -> None:
        """Kill the process."""
        self._process.kill()
        self._process.wait()
        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            pipe.close()


class Network:
    """A client namespace and a server namespace joined by a veth pair. Servers listen on PORT."""

    def __init__(self, cgroup: Path) -> None:
        prefix = f"skt-{secrets.token_hex(4)}"
        self.client_namespace, self.server_namespace = f"{prefix}-c", f"{prefix}-s"
        self._tasks: list[Task] = []
        try:
            self._set_up(cgroup)
        except BaseException:
            self.close()
            raise

    def _set_up(self, cgroup: Path) -> None:
        self._build()
        self.client = self.start(cgroup)
        self.servers = Task(self.server_namespace, None)
        self._tasks.append(self.servers)
        self.servers.call("serve", (*SERVERS, ELSEWHERE), PORT)
        self.cookie: int = self.client.call("cookie")

    def start(self, cgroup: Path | None) -> Task:
        """Start another task in the client namespace."""
        self._tasks.append(Task(self.client_namespace, cgroup))
        return self._tasks[-1]

    def close(self) -> None:
        """Kill the tasks and remove the namespaces."""
        for task in self._tasks:
            task.close()
        for namespace in (self.client_namespace, self.server_namespace):
            subprocess.run(["ip", "netns", "del", namespace], check=False)

    def _build(self) -> None:
        client, server = self.client_namespace, self.server_namespace
        _ip(f"netns add {client}", f"netns add {server}")
        _ip(f"link add eth0 netns {client} type veth peer name eth0 netns {server}")
        for namespace, addresses in ((client, (CLIENT,)), (server, SERVERS)):
            _ip(
                *(f"-n {namespace} addr add {address}/24 dev eth0" for address in addresses),
                f"-n {namespace} link set eth0 up",
                f"-n {namespace} link set lo up",
            )
        _ip(
            f"-n {server} addr add {ELSEWHERE}/32 dev lo",
            f"-n {client} route add {ELSEWHERE} via {SERVERS[0]}",
        )


def _ip(*commands: str) -> None:
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)
