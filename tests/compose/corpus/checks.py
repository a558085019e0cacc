"""Compares a deployed stack with what its file means to Docker Compose.

Each check yields a sentence for every difference.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import shlex
import socket
from collections.abc import Iterator, Mapping
from pathlib import PurePosixPath
from typing import Any

from tests.compose.cluster import Cluster
from tests.compose.corpus.applications import PROBE_PORT, Service, Stack
from tests.compose.corpus.containers import Container, list_containers
from tests.compose.corpus.standins import is_writable, marker
from tests.support.local_cluster import eventually
from tests.support.servers import DockerMachine

# Ten times what a stand-in takes to start, or a node to learn about a task.
SETTLE_S = 10.0


class Deployment:
    """The containers of a stack, just after `skep deploy` has succeeded."""

    def __init__(self, cluster: Cluster, stack: Stack) -> None:
        self._cluster = cluster
        self._stack = stack
        self._containers: dict[str, list[Container]] = {name: [] for name in stack.services}
        for container in list_containers(cluster, stack.name):
            service = container.details["Config"]["Labels"]["com.docker.swarm.service.name"]
            self._containers[service.removeprefix(f"{stack.name}_")].append(container)
        self.running = {
            name: [container for container in containers if container.is_running]
            for name, containers in self._containers.items()
        }

    def check(self, *, is_first: bool, is_last: bool = False) -> list[str]:
        """Return all differences. The first deployment writes data, which later ones must have.

        Only the last one writes to shipped files, because that conflicts with editing them.
        """
        if problems := list(self._check_tasks(is_first)):
            return problems
        pairs = [(self._stack.services[n], c) for n, cs in self.running.items() for c in cs]
        for service, container in pairs:
            eventually(container.path("/dev/shm/ready").exists, SETTLE_S, f"{service.name} starts")
        for service, container in pairs:
            found = [*_check_process(service, container), *self._check_content(service, container)]
            problems += [f"{service.name}: {problem}" for problem in found]
        for service, container in pairs:
            script = [
                *self._connect(service),
                *self._write(service, container, is_first=is_first, is_last=is_last),
            ]
            found = [*container.run(script), *self._check_ports(service)]
            problems += [f"{service.name}: {problem}" for problem in found]
        for service, container in pairs:
            found = list(self._check_data(service, container, is_last=is_last))
            problems += [f"{service.name}: {problem}" for problem in found]
        return problems

    def _check_tasks(self, is_first: bool) -> Iterator[str]:
        for name, service in self._stack.services.items():
            states = [container.details["State"] for container in self._containers[name]]
            codes = [state["ExitCode"] for state in states if not state["Running"]]
            replicas = service.config.get("deploy", {}).get("replicas", 1)
            if service.is_one_shot:
                if self.running[name] or any(codes) or (is_first and len(codes) != 1):
                    yield f"{name}: did not run to completion once (exit codes {codes})"
            elif len(self.running[name]) != replicas or (is_first and codes):
                yield f"{name}: {len(self.running[name])} of {replicas} run (exit codes {codes})"

    def _connect(self, service: Service) -> Iterator[str]:
        """Yield commands that connect to every peer by every name, and to no other service."""
        hosts = dict(entry.split("=") for entry in service.config.get("extra_hosts", ()))
        for name, address in hosts.items():
            prefix = "" if address == "host-gateway" else f"{address}.*"
            yield _check(f"{name} is not in /etc/hosts", "grep", "-q", prefix + name, "/etc/hosts")
        for peer in self._stack.services.values():
            if len(self.running[peer.name]) != 1:
                continue
            identity = self.running[peer.name][0].identity
            names = service.list_names(peer)
            addresses = [f"{name}:{PROBE_PORT}" for name in names]
            addresses += [f"{peer.name}:{port}" for port in self._stack.list_ports(peer) if names]
            for address in sorted(set(addresses)):
                yield _check(f"{address} does not reach {peer.name}", "reaches", address, identity)
            if not names and peer is not service:
                address = f"{peer.name}:{PROBE_PORT}"
                yield _check(f"is not isolated from {peer.name}", "misses", address, identity)

    def _is_shipped_file(self, mount: Mapping[str, Any]) -> bool:
        return self._stack.list_shipped(mount) == [
            self._cluster.client.path(mount.get("source", "/"))
        ]

    def _write(
        self, service: Service, container: Container, *, is_first: bool, is_last: bool
    ) -> Iterator[str]:
        """Yield commands that write a marker to every mount."""
        for index, mount in enumerate(service.mounts):
            if not (is_last if self._is_shipped_file(mount) else is_first):
                continue
            target, name = mount["target"], marker(service, index)
            path = f"{target}/{name}" if container.path(target).is_dir() else target
            yield _check(f"{target} is not readable", "test", "-r", target)
            if mount.get("read_only"):
                yield _check(f"{target} is not read-only", "not", "append", path, name)
            elif is_writable(self._stack, service, mount):
                yield _check(f"{target} is not writable", "append", path, name)
        for entry in service.config.get("tmpfs", ()):
            target = entry.partition(":")[0]
            yield _check(
                f"{target} is not a tmpfs", "grep", "-q", f" {target} tmpfs", "/proc/mounts"
            )

    def _check_content(self, service: Service, container: Container) -> Iterator[str]:
        for target, content, mode in self._list_files(service):
            path = container.path(target)
            if not path.is_file() or content not in (None, path.read_bytes()):
                yield f"{target} does not have the expected content"
            elif mode & ~path.stat().st_mode & 0o111:
                yield f"{target} is not executable"

    def _list_files(self, service: Service) -> Iterator[tuple[str, bytes | None, int]]:
        """Yield the path, content (if known) and mode of each file that the client provides."""
        client, targets = self._cluster.client, {mount["target"] for mount in service.mounts}
        for mount in service.mounts:
            for file in self._stack.list_shipped(mount):
                path = PurePosixPath(
                    mount["target"], file.relative_to(client.path(mount["source"]))
                )
                if not any(path.is_relative_to(t) for t in targets if t > mount["target"]):
                    yield str(path), file.read_bytes(), file.stat().st_mode
        for kind, directory in (("secrets", "/run/secrets"), ("configs", "/")):
            for use in service.config.get(kind, ()):
                entry = self._stack.config[kind][use["source"]]
                target = os.path.join(directory, use.get("target", use["source"]))
                if "file" in entry:
                    yield target, client.path(entry["file"]).read_bytes(), 0
                else:
                    yield target, entry["content"].encode() if "content" in entry else None, 0

    def _check_data(
        self, service: Service, container: Container, *, is_last: bool
    ) -> Iterator[str]:
        """Check that each mount has the markers of exactly the mounts that share its source."""
        for mount in service.mounts:
            root = container.path(mount["target"])
            expected = set(self._list_markers(service, mount))
            if root.is_dir():
                actual = {path.name for path in root.glob(".standin-*")}
                actual |= {name for name in expected if (root / name).exists()}
            elif root.is_file() and (is_last or not self._is_shipped_file(mount)):
                text = root.read_text(errors="replace")
                actual = {name for name in expected if name in text}
            else:
                continue
            for name in sorted(expected ^ actual):
                state = "is missing" if name in expected else "unexpectedly has"
                yield f"{mount['target']} {state} the data {name}"

    def _list_markers(self, service: Service, mount: Mapping[str, Any]) -> Iterator[str]:
        for writer in self._stack.services.values():
            for index, other in enumerate(writer.mounts):
                if not is_writable(self._stack, writer, other) or other["type"] != mount["type"]:
                    continue
                name = marker(writer, index)
                if "source" not in mount or "source" not in other:
                    if writer is service and other is mount:
                        yield name
                    continue
                source, root = _source_of(other), _source_of(mount)
                is_file = self._cluster.client.path(str(source)).is_file()
                if source == root or (source.is_relative_to(root) and root.name and not is_file):
                    yield str(source.relative_to(root) / name)

    def _check_ports(self, service: Service) -> Iterator[str]:
        client, containers = self._cluster.client, self.running[service.name]
        identities = {container.identity for container in containers}
        for port in service.ports:
            number, is_local = int(port["published"]), port.get("host_ip") == "127.0.0.1"
            is_host_mode = port.get("mode") == "host"
            for node in [c.node for c in containers] if is_host_mode else self._cluster.nodes:
                source, host = (node, "127.0.0.1") if is_local else (client, node.address)
                if port["protocol"] == "udp":
                    is_open = _delivers(source, (host, number), containers)
                else:
                    is_open = _responds(source, (host, number), identities)
                    if is_local and client.call(_fetch, (node.address, number)) in identities:
                        yield f"port {number} on {node.name} is not limited to localhost"
                if not is_open:
                    yield f"port {number}/{port['protocol']} on {node.name} does not respond"


def _source_of(mount: Mapping[str, Any]) -> PurePosixPath:
    return PurePosixPath("/", mount["source"], mount.get("volume", {}).get("subpath", ""))


def _check(problem: str, *command: str) -> str:
    return shlex.join(("check", problem, *command))


def _check_process(service: Service, container: Container) -> Iterator[str]:
    config, actual = service.config, container.details["Config"]
    environment = dict(entry.partition("=")[::2] for entry in actual["Env"])
    for name, value in config.get("environment", {}).items():
        if value is not None and environment.get(name) != value:
            yield f"{name} is {environment.get(name)!r} instead of {value!r}"
    arguments = [*(actual["Entrypoint"] or ()), *(actual["Cmd"] or ())][1:]
    if arguments != service.arguments:
        yield f"the arguments are {arguments} instead of {service.arguments}"
    settings = actual | container.details["HostConfig"]
    for key, field in _FIELDS.items():
        if key in config and str(config[key]) != str(settings[field]):
            yield f"{key} is {settings[field]!r} instead of {config[key]!r}"
    limits = {limit["Name"]: limit["Hard"] for limit in settings["Ulimits"] or ()}
    for name, limit in config.get("ulimits", {}).items():
        if limits.get(name) != (limit["hard"] if isinstance(limit, dict) else limit):
            yield f"the limit {name} is {limits.get(name)} instead of {limit}"
    for name in config.get("cap_add", ()):
        if f"CAP_{name}" not in settings["CapAdd"] and name not in settings["CapAdd"]:
            yield f"the capability {name} is missing"
    for name, value in config.get("sysctls", {}).items():
        file = f"/proc/sys/{name.replace('.', '/')}"
        pattern = value.replace(" ", "\t")  # The kernel separates numbers with tabs.
        yield from container.run([_check(f"{name} is not {value}", "grep", "-qx", pattern, file)])


_FIELDS = {
    "user": "User",
    "hostname": "Hostname",
    "working_dir": "WorkingDir",
    "read_only": "ReadonlyRootfs",
    "privileged": "Privileged",
    "shm_size": "ShmSize",
    "pid": "PidMode",
}


def _fetch(address: tuple[str, int]) -> str:
    with contextlib.closing(http.client.HTTPConnection(*address, timeout=1)) as connection:
        try:
            connection.request("GET", "/id")
            return connection.getresponse().read().decode().strip()
        except (OSError, http.client.HTTPException):
            return ""


def _responds(source: DockerMachine, address: tuple[str, int], identities: set[str]) -> bool:
    with contextlib.suppress(AssertionError):
        return eventually(lambda: source.call(_fetch, address) in identities, SETTLE_S)
    return False


def _delivers(source: DockerMachine, address: tuple[str, int], containers: list[Container]) -> bool:
    """Return whether datagrams arrive. BusyBox has no UDP server, so the kernel counts them."""

    def count() -> int:
        tables = (container.proc("net/snmp").read_text() for container in containers)
        return sum(int(table.split("\nUdp: ")[2].split()[1]) for table in tables)

    def send() -> bool:
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.sendto(b"probe", address)
        return count() > before

    before = count()
    with contextlib.suppress(AssertionError):
        return eventually(lambda: source.call(send), SETTLE_S)
    return False
