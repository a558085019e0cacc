"""Lists the host resources of nodes that run containers, so that tests can detect leaks.

Tests compare complete lists from before and after a fault. This module can also reboot a node, by
removing everything that would not survive a power failure.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

from skep.worker.engine.docker.adapters.files import LINKS_DIR, RUN_DIR
from tests.support.dockerd import Dockerd
from tests.support.local_cluster import eventually, is_alive
from tests.support.netcluster import Net

CGROUPS = Path("/sys/fs/cgroup")
GONE_S = 20.0
# The gateway and the tmpfs for secrets are created with a node's first task and shared by all later
# tasks.
SHARED_RESOURCES = ("skep-gw", "skg-gateway", "skg-host", "secrets")


class HostResources:
    """The host resources of one cluster and its Docker engine, ignoring any other clusters."""

    def __init__(self, net: Net, docker: Dockerd) -> None:
        self._net = net
        self._docker = docker
        self._ids = {node.name: str(node.id) for node in net.sdk.nodes.list()}

    def list(self) -> Counter[str]:
        """Return the count of each resource, keyed by its kind and name."""
        containers = self._docker.containers()
        resources = Counter(f"container {item['Names'][0]}" for item in containers)
        # If dockerd is killed while it starts a container, an idle shim may outlive the container.
        # Docker 20.10.24 with containerd 1.6.20 does this without Skep too.
        listed = {item["Id"] for item in containers}
        resources.update(
            f"shim of {container_id}"
            for pid, container_id in self._docker.shims().items()
            if not self._docker.has_crashed or container_id in listed or _has_children(pid)
        )
        volumes = self._docker.get("/volumes")["Volumes"] or ()
        resources.update(f"volume {item['Name']}" for item in volumes)
        # Docker 28 may leave a container's root file system mounted if it is killed at the wrong
        # time. Podman mounts and unmounts its storage directory as needed.
        docker_mounts = (
            item
            for item in mounts((str(self._docker.directory),))
            if "/overlay2/" not in item and not item.endswith("/overlay")
        )
        resources.update(f"mount {target}" for target in docker_mounts)
        for node in self._ids:
            resources.update(f"mount {target}" for target in mounts(self._mount_prefixes(node)))
            resources.update(f"{path} of {node}" for path in self._files(node))
            resources.update(f"control group {directory}" for directory in self._cgroups(node))
            resources.update(self._links(node))
        return Counter(
            {resource: count for resource, count in resources.items() if not _is_shared(resource)}
        )

    def reboot(self, node: str) -> None:
        """Simulate a power cycle of a node.

        Kills all of its processes, including dockerd, and removes its files in /run, its network
        namespaces and its cgroups before starting it again.
        """
        shims = {pid for pid, owner in self._docker.shims().items() if owner in self._owned(node)}
        # Kill the shims first, because Podman's would start cleaning up when their containers exit.
        pids = (*shims, *self._net.processes_of(node))
        self._net.plug(node, connected=False)
        self._docker.kill()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        eventually(
            lambda: not any(map(is_alive, pids)), GONE_S, f"all processes on {node} have exited"
        )
        for path in self._container_links(node):
            path.unlink()
        # Delete the veth while the namespace exists; afterwards it could disappear at any moment.
        self._net.change_port(node, "delete")
        for target in mounts(self._mount_prefixes(node)):
            subprocess.run(("umount", "--lazy", target), check=True)
        shutil.rmtree(RUN_DIR / self._ids[node], ignore_errors=True)
        self._net.namespace(node).unlink()
        for directory in reversed(list(self._cgroups(node))):
            # The host's containerd may be cleaning up after the killed shims.
            with contextlib.suppress(FileNotFoundError):
                directory.rmdir()
        self._docker.start()
        self._net.cluster.start(node)

    def _owned(self, node: str) -> set[str]:
        """Return the IDs of a node's containers."""
        label, node_id = "io.skep.node", self._ids[node]
        return {e["Id"] for e in self._docker.containers() if e["Labels"].get(label) == node_id}

    def _mount_prefixes(self, node: str) -> tuple[str, ...]:
        """Return the path prefixes of a node's mount points."""
        return f"{RUN_DIR / self._ids[node]}/", str(self._net.namespace(node))

    def _files(self, node: str) -> Iterator[Path]:
        """Yield the namespace and secret files of tasks, and the agent's container records."""
        records = self._net.cluster.home / "default" / "nodes" / node / "containers"
        for directory in (RUN_DIR / self._ids[node], records):
            yield from directory.rglob("*")
        yield from self._container_links(node)

    def _container_links(self, node: str) -> Iterator[Path]:
        """Yield the symlinks that point the runtime at each container's network namespace."""
        targets = (*self._mount_prefixes(node), f"/skep/{self._ids[node]}/")
        for path in LINKS_DIR.glob("*"):
            with contextlib.suppress(FileNotFoundError):
                if os.readlink(path).startswith(targets):
                    yield path

    def _links(self, node: str) -> Iterator[str]:
        """Yield the veth, bridge and VXLAN devices in a node's namespace and those it created."""
        home = RUN_DIR / self._ids[node]
        for namespace in (self._net.namespace(node), home / "sandbox", home / "tunnel"):
            if os.path.ismount(namespace):
                command = ("nsenter", f"--net={namespace}", "ip", "-json", "link")
                output = subprocess.run(command, check=True, capture_output=True).stdout
                names = {str(link["ifname"]) for link in json.loads(output)}
                yield from (f"link {name} in {namespace}" for name in names)

    def _cgroups(self, node: str) -> Iterator[Path]:
        """Yield a node's cgroups in all hierarchies, parents first."""
        for tree in (CGROUPS, *CGROUPS.iterdir()):
            top = tree / "skep" / self._ids[node]
            yield from (Path(directory) for directory, _, _ in os.walk(top))


def _has_children(pid: int) -> bool:
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(path.read_text().rpartition(")")[2].split()[1]) == pid:
                return True
    return False


def _is_shared(resource: str) -> bool:
    return any(word.rpartition("/")[2] in SHARED_RESOURCES for word in resource.split())


def mounts(prefixes: Iterable[str]) -> list[str]:
    """Return the mount points under these paths, most recent first."""
    lines = reversed(Path("/proc/self/mounts").read_text().splitlines())
    return [target for line in lines if (target := line.split()[1]).startswith(tuple(prefixes))]
