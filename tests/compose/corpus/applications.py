"""The applications of the corpus, and what their files mean according to Docker Compose."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from skep.domain.groups import owner_in
from tests.compose.cluster import SKEP, Cluster, Project
from tests.support import conda
from tests.support.conformance import STACKS
from tests.support.suite import Unavailable

SOURCES = STACKS / "selfhosted"
# Debian's Compose 2.40 cannot override an included service (findings/compose-include-override.sh).
COMPOSE_VERSION = "5.5.1"
# Every stand-in listens on this port, which no file declares. Compose allows any port.
PROBE_PORT = 7999


@dataclass(frozen=True)
class Application:
    """An entry of applications.toml, which describes the fields."""

    name: str
    repository: str = ""
    commit: str = ""
    path: str = "compose.yaml"
    directory: str = ""
    files: Sequence[str] = ()
    prepare: str = ""
    one_shots: Sequence[str] = ()


@dataclass(frozen=True)
class Service:
    """A service, as printed by `docker compose config`."""

    name: str
    config: Mapping[str, Any]
    is_one_shot: bool
    owner: Mapping[str, Any] | None = None
    """The configuration of the service whose network namespace it joins."""

    @property
    def arguments(self) -> list[str]:
        """The arguments of its main process, without the executable."""
        return [*(self.config.get("entrypoint") or ())[1:], *(self.config.get("command") or ())]

    @property
    def health_check(self) -> list[str]:
        """The command line of its health check, or an empty list."""
        kind, *words = self.config.get("healthcheck", {}).get("test") or ["NONE"]
        return ["/bin/sh", "-c", *words] if kind == "CMD-SHELL" else words

    @property
    def hooks(self) -> list[list[str]]:
        """The command lines of its `post_start` hooks."""
        return [hook["command"] for hook in self.config.get("post_start", ())]

    @property
    def mounts(self) -> list[dict[str, Any]]:
        """Its volumes and bind mounts."""
        return [mount for mount in self.config.get("volumes", ()) if mount["type"] != "tmpfs"]

    @property
    def ports(self) -> list[dict[str, Any]]:
        """Its published ports."""
        return [port for port in self.config.get("ports", ()) if "published" in port]

    @property
    def is_root(self) -> bool:
        """Whether it runs as root."""
        return self.config.get("user", "0").partition(":")[0] in ("0", "root")

    def list_names(self, peer: Service) -> set[str]:
        """Return the names by which this service reaches `peer`."""
        own = (self.owner or self.config).get("networks", {})
        networks = own.keys() & peer.config.get("networks", {}).keys()
        if not networks:
            return set()
        names = {peer.name, peer.config.get("container_name"), peer.config.get("hostname")}
        for network in networks:
            attachment = peer.config["networks"][network] or {}
            names |= {*attachment.get("aliases", ()), attachment.get("ipv4_address")}
        links = (link.partition(":") for link in self.config.get("links", ()))
        names |= {alias for target, _, alias in links if target == peer.name}
        return {name for name in names if name}


@dataclass(frozen=True)
class Stack:
    """An application that is ready to deploy from the client."""

    application: Application
    project: Project
    config: Mapping[str, Any]
    services: Mapping[str, Service]

    @property
    def name(self) -> str:
        """The name of the stack."""
        return self.application.name

    @property
    def has_socket(self) -> bool:
        """Whether a service mounts the engine's socket."""
        mounts = (mount for service in self.services.values() for mount in service.mounts)
        return any(mount.get("source", "").endswith("docker.sock") for mount in mounts)

    def list_ports(self, service: Service) -> set[int]:
        """Return the TCP ports of a service that the file declares or refers to."""
        if service.owner is not None:
            return set()
        ports = {port["target"] for port in service.ports if port["protocol"] == "tcp"}
        for peer in self.services.values():
            text = json.dumps([peer.config.get("environment"), peer.arguments, peer.health_check])
            for name in peer.list_names(service):
                pattern = rf"(?<![\w.-]){re.escape(name)}:(\d{{2,5}})\b"
                ports |= set(map(int, re.findall(pattern, text)))
        return {PROBE_PORT, *ports, *(port for _, port in list_urls(service.health_check))}

    def list_shipped(self, mount: Mapping[str, Any]) -> list[Path]:
        """Return the client's files that a mount provides."""
        if mount["type"] != "bind" or not mount["source"].startswith("/srv/projects/"):
            return []
        source = self.project.machine.path(mount["source"])
        files = filter(Path.is_file, (source, *source.rglob("*")))
        return [file for file in files if ".git" not in file.relative_to(source).parts]

    def read_shipped(self) -> dict[Path, bytes]:
        """Return the content of every file of the client that a mount, config or secret uses."""
        services = self.services.values()
        files = {f for s in services for mount in s.mounts for f in self.list_shipped(mount)}
        for kind in ("configs", "secrets"):
            entries = (
                self.config[kind][u["source"]] for s in services for u in s.config.get(kind, ())
            )
            files |= {self.project.machine.path(e["file"]) for e in entries if "file" in e}
        return {file: file.read_bytes() for file in files if not file.is_symlink()}

    def list_node_ports(self) -> set[int]:
        """Return the ports that the stack occupies on the nodes."""
        ports = {int(port["published"]) for s in self.services.values() for port in s.ports}
        for service in self.services.values():
            if service.config.get("network_mode") == "host":
                ports |= self.list_ports(service)
        return ports


def list_urls(words: Sequence[str]) -> list[tuple[str, int]]:
    """Return the host and port of each HTTP URL in a command line."""
    urls = re.findall(r"http(s?)://([\w.-]+)(?::(\d+))?(?![\w.:-])", " ".join(words))
    return [(host, int(port or (443 if is_tls else 80))) for is_tls, host, port in urls]


def load_applications() -> list[Application]:
    """Return the applications of the corpus."""
    entries = tomllib.loads(Path(__file__).with_name("applications.toml").read_text())
    return [Application(name, **entry) for name, entry in entries.items()]


def find_compose() -> str:
    """Return the path of Docker Compose, downloading it on first use.

    Raises:
        Unavailable: micromamba is not installed.
    """
    return str(conda.install("docker-compose", COMPOSE_VERSION) / "bin/docker-compose")


def unavailable_reason() -> str:
    """Return why Docker Compose cannot read files here, or "" if it can."""
    try:
        find_compose()
    except Unavailable as error:
        return str(error)
    return ""


def prepare(cluster: Cluster, application: Application, source: Path) -> Stack:
    """Copy an application to the client, follow its instructions, and read it with Compose."""
    root = cluster.project(application.name)
    shutil.copytree(source, root.path, symlinks=True, dirs_exist_ok=True)
    directory = Path(root.directory, application.directory or Path(application.path).parent)
    project = Project(cluster.client, str(directory))
    script = f'cd {directory}; skep() {{ {shlex.join(SKEP)} "$@"; }}\n{application.prepare}'
    cluster.client.execute("sh", "-ec", script)
    files = [word for file in application.files for word in ("-f", file)]
    command = (find_compose(), "-p", application.name, *files, "config", "--format", "json")
    output = f"/srv/{application.name}.json"
    cluster.client.execute("sh", "-c", f"cd {directory}; {shlex.join(command)} >{output}")
    # Compose escapes dollar signs, so that its output can be read again.
    config = json.loads(cluster.client.path(output).read_text().replace("$$", "$"))
    one_shots = {
        name
        for service in config["services"].values()
        for name, dependency in service.get("depends_on", {}).items()
        if dependency["condition"] == "service_completed_successfully"
    }.union(application.one_shots)
    services = {
        name: Service(
            name,
            service,
            name in one_shots,
            config["services"].get(owner_in(service.get("network_mode", ""))),
        )
        for name, service in config["services"].items()
    }
    return Stack(application, project, config, services)
