"""A mesh cluster on test machines, and the checks that every mesh topology must pass."""

from __future__ import annotations

import contextlib
import json
import secrets
import socket
from collections.abc import Iterator
from typing import Any

from tests.support import netpeer
from tests.support.images import archive_of, make_image
from tests.support.local_cluster import eventually
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.peers import PORT, TARGET, TRANSFER_BYTES, download, peer_service
from tests.topologies.lab.topology import Topology

CONVERGE_S = 120.0


class Mesh:
    """A mesh that runs the global service `app_web` once `deploy` has been called.

    Attributes:
        manager: The machine on which commands run.
        address: The address at which machines join.
        machines: The nodes that are expected to work.
        has_docker: Whether the machines run Docker, which cluster images require.
    """

    def __init__(
        self, topology: Topology, manager: SupervisedMachine, *flags: str, has_docker: bool = True
    ) -> None:
        self.topology = topology
        self.manager = manager
        self.machines = [manager]
        self.has_docker = has_docker
        router = topology.routers.get(manager)
        self.address = manager.address if router is None else router.address
        if has_docker:
            manager.start_docker()
        manager.skep("init", "--mesh", *flags)

    def join(
        self, machine: SupervisedMachine, *flags: str, role: str = "worker", address: str = ""
    ) -> None:
        if self.has_docker:
            machine.start_docker()
        machine.join(self.manager, *flags, role=role, address=address or self.address)
        self.machines.append(machine)

    def deploy(self) -> None:
        # Without a health check, a new task gets requests before it listens.
        keys = {
            "x-engine": "process",
            "healthcheck": {"x-probe": {"tcp": TARGET}, "interval": "1s", "retries": 60},
        }
        self.manager.deploy("app", {"services": {"web": peer_service(**keys)}})

    def check(self) -> None:
        """Check transfers, published ports, exec, a cluster image and `network doctor`."""
        eventually(self.serves_everywhere, CONVERGE_S, "every published port reaches every task")
        self.check_transfers()
        tasks = self.list_tasks()
        for machine in self.machines:
            command = ("sh", "-c", "echo $SKEP_NODE_NAME")
            assert self.manager.skep("exec", tasks[machine.name], *command).strip() == machine.name
            assert ":4789" not in machine.configure("ss -uln")
        if self.has_docker:
            self.check_image()
        eventually(lambda: self.manager.run("network", "doctor").returncode == 0, 30.0, "doctor")

    def list_tasks(self) -> dict[str, str]:
        """Return the IDs of the running tasks of `app_web`, by node name."""
        rows = self.manager.rows("service", "ps", "app_web", "--no-trunc")
        return {row["node"]: row["id"] for row in rows if row["state"] == "running"}

    def download(self, machine: SupervisedMachine, timeout_s: float = 10.0) -> str:
        """Download from a machine's published port, and return the name of the task's node."""
        client = self.topology.routers.get(machine, self.topology.client)
        return download(client, machine.address, timeout_s=timeout_s)

    def serves_everywhere(self) -> bool:
        """Return whether each node's published port reaches the tasks on all nodes."""
        names = {machine.name for machine in self.machines}
        with contextlib.suppress(OSError):
            return all(
                {self.download(machine) for _ in range(2 * len(names))} == names
                for machine in self.machines
            )
        return False

    def check_transfers(self) -> None:
        """Send `TRANSFER_BYTES` from every task to every task, on the stack's network."""
        for machine in self.machines:
            with self.command_task(machine) as task:
                addresses = task.order("resolve", name="tasks.web")["addresses"]
                assert len(addresses) == len(self.machines)
                for address in addresses:
                    actual, sent = task.order(
                        "send", host=address, port=TARGET, size=TRANSFER_BYTES
                    )
                    assert actual == sent

    def check_image(self) -> None:
        """Push a new image to one node, and run it on all nodes, which fetch it from each other."""
        image = make_image({"data": secrets.token_bytes(TRANSFER_BYTES)})
        (self.manager.disk / "var/lib/root/image.tar").write_bytes(archive_of({"tool:1": image}))
        self.manager.shell("docker load -i /var/lib/root/image.tar")
        reference = self.manager.skep("image", "push", "tool:1", "tool/tool:1").split()[-1]
        service = {
            "image": reference,
            "command": ["sleep", "3600"],
            "stop_grace_period": "1s",
            "deploy": {"mode": "global", "update_config": {"parallelism": 0}},
        }
        self.manager.deploy("tool", {"services": {"tool": service}})
        for machine in self.machines:
            assert machine.shell("docker ps -q")

    def describe_paths(self) -> dict[str, list[str]]:
        """Return the lines about the mesh from `skep network doctor`, by node name."""
        output = json.loads(self.manager.run("network", "doctor", "--format", "json").stdout)
        return {
            node["node"]: [line[len("mesh: ") :] for line in node["details"] if line[:5] == "mesh:"]
            for node in output["nodes"]
        }

    @contextlib.contextmanager
    def command_task(self, machine: SupervisedMachine) -> Iterator[Task]:
        """Connect to the task on a machine, through that machine's own published port."""
        client = self.topology.routers.get(machine, self.topology.client)
        for _ in range(4 * len(self.machines)):
            dial = lambda: socket.create_connection((machine.address, PORT), CONVERGE_S)  # noqa: E731
            with client.call(dial) as connection:
                if netpeer.hello(connection)[1] == machine.name:
                    connection.sendall(b"order\n")
                    yield Task(connection)
                    return
        raise AssertionError(f"{machine.name} never selects its own task")


class Task:
    """A task that executes `netpeer.Commands`."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection

    def order(self, command: str, **arguments: object) -> Any:
        """Execute a command, and return its result. Raises OSError if it fails."""
        text = netpeer.said(self._connection, json.dumps({"do": command, **arguments}))
        response = json.loads(text)
        if "error" in response:
            raise OSError(response["error"])
        return response["ok"]

    def find_peers(self) -> dict[str, str]:
        """Return the addresses of the service's tasks, by node name."""
        addresses = self.order("resolve", name="tasks.web")["addresses"]
        return {self.order("greet", host=ip, port=TARGET)[0][1]: ip for ip in addresses}

    def can_reach(self, address: str, timeout_s: float = 0.5) -> bool:
        """Return whether the task at an address accepts a connection from this task."""
        try:
            self.order("touch", host=address, port=TARGET, timeout_s=timeout_s)
        except OSError:
            return False
        return True
