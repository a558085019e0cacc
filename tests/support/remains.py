"""Lists everything that nodes with containers have on this machine, so that tests can compare
complete lists to find what a fault has left behind. It can also reboot a node, by removing
everything that doesn't survive a power cut."""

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
# Created with a node's first task and shared by all later ones: the gateway, and the tmpfs for
# secrets.
FOR_ALL = ("skep-gw", "skg-gateway", "skg-host", "secrets")


class Remains:
    """Everything that belongs to a cluster and its Docker engine; other clusters may run on the
    machine."""

    def __init__(self, net: Net, docker: Dockerd) -> None:
        self._net = net
        self._docker = docker
        self._ids = {node.name: str(node.id) for node in net.sdk.nodes.list()}

    def list(self) -> Counter[str]:
        """The number of occurrences of each thing, by its kind and name."""
        found = Counter(f"container {each['Names'][0]}" for each in self._docker.containers())
        found.update(f"shim of {container_id}" for container_id in self._docker.shims().values())
        volumes = self._docker.get("/volumes")["Volumes"] or ()
        found.update(f"volume {each['Name']}" for each in volumes)
        # Docker 28 may leave a container's root file system mounted if it is killed meanwhile.
        docker = (each for each in mounts((str(self._docker.folder),)) if "/overlay2/" not in each)
        found.update(f"mount {target}" for target in docker)
        for node in self._ids:
            found.update(f"mount {target}" for target in mounts(self._places(node)))
            found.update(f"{path} of {node}" for path in self._files(node))
            found.update(f"control group {folder}" for folder in self._cgroups(node))
            found.update(self._links(node))
        return Counter({thing: count for thing, count in found.items() if not _is_for_all(thing)})

    def boot(self, node: str) -> None:
        """Cut a node's power and switch it on again: all its processes are killed, including
        dockerd, and its parts of /run, network namespaces and control groups are removed."""
        shims = {pid for pid, owner in self._docker.shims().items() if owner in self._owned(node)}
        # Shims first: Podman's would start a cleanup once their containers end.
        pids = (*shims, *self._net.processes_of(node))
        self._docker.kill()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        eventually(lambda: not any(map(is_alive, pids)), GONE_S, f"nothing runs on {node}")
        for path in self._container_links(node):
            path.unlink()
        # While its namespace is there: with that, its veth would disappear at any moment.
        self._net.change_port(node, "delete")
        for target in mounts(self._places(node)):
            subprocess.run(("umount", "--lazy", target), check=True)
        shutil.rmtree(RUN_DIR / self._ids[node], ignore_errors=True)
        self._net.namespace(node).unlink()
        for folder in reversed(list(self._cgroups(node))):
            folder.rmdir()
        self._docker.start()
        self._net.cluster.start(node)

    def _owned(self, node: str) -> set[str]:
        """The ids of a node's containers."""
        label, node_id = "io.skep.node", self._ids[node]
        return {e["Id"] for e in self._docker.containers() if e["Labels"].get(label) == node_id}

    def _places(self, node: str) -> tuple[str, ...]:
        """The mount points of a node."""
        return f"{RUN_DIR / self._ids[node]}/", str(self._net.namespace(node))

    def _files(self, node: str) -> Iterator[Path]:
        """Namespaces and secrets of tasks, and the agent's records of containers."""
        kept = self._net.cluster.home / "default" / "nodes" / node / "containers"
        for folder in (RUN_DIR / self._ids[node], kept):
            yield from folder.rglob("*")
        yield from self._container_links(node)

    def _container_links(self, node: str) -> Iterator[Path]:
        """The links that show the runtime each container's network namespace."""
        targets = (*self._places(node), f"/skep/{self._ids[node]}/")
        for path in LINKS_DIR.glob("*"):
            with contextlib.suppress(FileNotFoundError):
                if os.readlink(path).startswith(targets):
                    yield path

    def _links(self, node: str) -> Iterator[str]:
        """Veths, bridges and VXLAN devices in a node's namespace and in those that it has
        created."""
        home = RUN_DIR / self._ids[node]
        for place in (self._net.namespace(node), home / "sandbox", home / "tunnel"):
            if os.path.ismount(place):
                words = ("nsenter", f"--net={place}", "ip", "-json", "link")
                listed = subprocess.run(words, check=True, capture_output=True).stdout
                names = {str(link["ifname"]) for link in json.loads(listed)}
                yield from (f"link {name} in {place}" for name in names)

    def _cgroups(self, node: str) -> Iterator[Path]:
        """A node's control groups in all hierarchies, parents first."""
        for tree in (CGROUPS, *CGROUPS.iterdir()):
            top = tree / "skep" / self._ids[node]
            yield from (Path(folder) for folder, _, _ in os.walk(top))


def _is_for_all(thing: str) -> bool:
    return any(word.rpartition("/")[2] in FOR_ALL for word in thing.split())


def mounts(places: Iterable[str]) -> list[str]:
    """The mount points below these paths, the newest first."""
    lines = reversed(Path("/proc/self/mounts").read_text().splitlines())
    return [target for line in lines if (target := line.split()[1]).startswith(tuple(places))]
