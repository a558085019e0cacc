"""Clusters of one manager and one worker, installed the way users install them."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import urllib.request
from dataclasses import dataclass
from pathlib import Path

from bench.machine import ROOT, checked_out
from tests.support.hubimages import traefik_image
from tests.support.images import Image, image_of, layer_of
from tests.support.local_cluster import eventually
from tests.support.testmachines import ADDRESSES, RUN_DIR, inside

REQUIREMENTS = "requires root, systemd-nspawn and busybox-static"
HOST_NAME = "web.example.org"
# Long enough for processes that run on demand, such as the launcher, to exit.
SETTLE_S = 40.0
DEADLINE_S = 300.0


def can_run() -> bool:
    """Return whether this host meets `REQUIREMENTS`."""
    return os.geteuid() == 0 and all(map(shutil.which, ("systemd-nspawn", "busybox")))


def get_package(source: str | None, directory: Path) -> Path:
    """Return a .deb file as is, or build a package from a commit or else the working tree."""
    if source and source.endswith(".deb"):
        return Path(source).resolve(strict=True)
    tree = checked_out(source, directory) if source else ROOT
    arch = subprocess.check_output(("dpkg", "--print-architecture"), text=True).strip()
    build = (sys.executable, "deploy/package/build.py", "--arch", arch)
    subprocess.run((*build, f"--folder={directory}/dist"), cwd=tree, stdout=sys.stderr, check=True)
    [package] = directory.glob("dist/*.deb")
    return package


def build_images() -> dict[str, Image]:
    """Return minimal images of the router and of a web server that logs its requests."""
    busybox = Path(shutil.which("busybox") or "busybox").read_bytes()
    base = (layer_of({"bin/busybox": busybox, "www/index.html": b"ok", "tmp/.keep": b""}),)
    web = image_of(base, Cmd=["/bin/busybox", "httpd", "-fvh", "/www"], StopSignal="SIGKILL")
    return {"library/web:1": web, "library/traefik:v3.7": traefik_image(base)}


@dataclass(frozen=True)
class SkepCluster:
    """A Skep cluster on two test machines."""

    manager: str
    worker: str
    package: Path | None = None
    """A package that replaces the preinstalled package."""

    def create(self) -> None:
        """Create the cluster with default settings."""
        for name in (self.manager, self.worker):
            if self.package:
                shutil.copy(self.package, RUN_DIR / name / "root/root/skep.deb")
                inside(name, "dpkg", "--purge", "skep")
                inside(
                    name, "apt-get", "install", "-y", "--no-install-recommends", "/root/skep.deb"
                )
        self.skep("init")
        token = self.skep("join-token", "worker", "--quiet").strip()
        inside(self.worker, "skep", "join", token, ADDRESSES[self.manager])

    def enable_router(self) -> None:
        """Start the router on both nodes."""
        self.skep("ingress", "enable", "--engine", "docker")

    def deploy(self, replicas: int, **settings: object) -> None:
        """Run web servers on the worker, behind the router, with additional Compose settings."""
        route = {"host": HOST_NAME, "port": 80}
        self.skep(
            "stack",
            "deploy",
            "-c",
            _write_stack(self, replicas, {"x-http": route, **settings}),
            "app",
        )
        _wait_for_tasks(self, replicas)
        eventually(self.is_serving, DEADLINE_S, "a response through the router")

    def is_serving(self) -> bool:
        """Send a request through the manager's router, and return whether it succeeded."""
        url = f"http://{ADDRESSES[self.manager]}/"
        request = urllib.request.Request(url, headers={"Host": HOST_NAME})
        try:
            with urllib.request.urlopen(request, timeout=10) as response:
                return bool(response.read() == b"ok")
        except OSError:
            return False

    def skep(self, *arguments: str) -> str:
        """Run a `skep` command on the manager, and return its output."""
        return inside(self.manager, "skep", *arguments)


@dataclass(frozen=True)
class SwarmCluster:
    """A Swarm cluster on two test machines."""

    manager: str
    worker: str

    def create(self) -> None:
        """Create the cluster, after disabling `live-restore`, which Swarm does not support."""
        for name in (self.manager, self.worker):
            path = RUN_DIR / name / "root/etc/docker/daemon.json"
            path.write_text(json.dumps({**json.loads(path.read_text()), "live-restore": False}))
            inside(name, "systemctl", "reset-failed", "docker")
            inside(name, "systemctl", "restart", "docker")
        address = ADDRESSES[self.manager]
        inside(self.manager, "docker", "swarm", "init", "--advertise-addr", address)
        token = inside(self.manager, "docker", "swarm", "join-token", "worker", "-q").strip()
        inside(self.worker, "docker", "swarm", "join", "--token", token, address)

    def enable_router(self) -> None:
        """Do nothing, because Swarm has no HTTP router."""

    def deploy(self, replicas: int) -> None:
        """Run web servers on the worker."""
        file = _write_stack(self, replicas, {})
        inside(
            self.manager, "docker", "stack", "deploy", "--resolve-image=never", "-c", file, "app"
        )
        _wait_for_tasks(self, replicas)


Cluster = SkepCluster | SwarmCluster


def _write_stack(cluster: Cluster, replicas: int, settings: dict[str, object]) -> str:
    deploy = {"replicas": replicas, "placement": {"constraints": ["node.role==worker"]}}
    stack = {
        "version": "3.8",
        "services": {"web": {"image": "web:1", "deploy": deploy, **settings}},
    }
    (RUN_DIR / cluster.manager / "root/root/stack.yml").write_text(json.dumps(stack))
    return "/root/stack.yml"


def _wait_for_tasks(cluster: Cluster, replicas: int) -> None:
    script = f'until [ "$(docker ps -qf name=app_web | wc -l)" = {replicas} ]; do sleep 1; done'
    inside(cluster.worker, "sh", "-c", script, within_s=DEADLINE_S)
