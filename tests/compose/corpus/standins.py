"""Stand-ins for the images of the corpus, which cannot be pulled or built without a network.

All of them have the same files: BusyBox in /.standin, and standin.sh in place of each executable
that a Compose file names. They differ in the ports on which they listen.
"""

from __future__ import annotations

import hashlib
import io
import json
import posixpath
import shlex
import shutil
import tarfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.compose.cluster import Cluster
from tests.compose.corpus.applications import PROBE_PORT, Service, Stack, list_urls
from tests.support.images import Image, archive_of, image_of
from tests.support.local_cluster import eventually
from tests.support.servers import DEADLINE_S, DockerMachine

BASE = "skep-test/standin:1"
MAIN = ".standin/main"
_APPLETS = ("sh", "cat", "cut", "httpd", "md5sum", "sleep", "timeout", "touch", "wget")


def marker(service: Service, index: int) -> str:
    """Return the name of the file that a service writes to one of its mounts."""
    return f".standin-{service.name}-{index}"


def install(cluster: Cluster, stacks: Sequence[Stack]) -> None:
    """Load the stand-ins into every node's engine, and replace the stacks' Dockerfiles."""
    layer = _build_layer(stacks)
    ports: dict[str, set[int]] = defaultdict(set)
    for stack in stacks:
        _replace_dockerfiles(stack)
        for service in stack.services.values():
            if "image" in service.config:
                ports[_tag(service.config["image"])] |= stack.list_ports(service)
    images = {name: _build_image(layer, name, numbers) for name, numbers in ports.items()}
    archive = archive_of(images)
    names = (s.config.get("image", "") for stack in stacks for s in stack.services.values())
    pinned = {name: images[_tag(name)] for name in names if "@" in name}
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: _load(node, archive, pinned), cluster.nodes))
    base = archive_of({BASE: _build_image(layer, BASE, {PROBE_PORT})})
    cluster.client.execute("docker", "load", stdin=base)


def _tag(name: str) -> str:
    name = name.partition("@")[0].removeprefix("docker.io/").removeprefix("library/")
    return name if ":" in name.rpartition("/")[2] else f"{name}:latest"


def _build_image(layer: bytes, name: str, ports: set[int]) -> Image:
    environment = ["PATH=/bin", f"STANDIN_PORTS={' '.join(map(str, sorted(ports)))}"]
    environment.append(f"STANDIN_IMAGE={_digest([name])}")
    return image_of((layer,), Entrypoint=[f"/{MAIN}"], Env=environment)


def _load(node: DockerMachine, archive: bytes, pinned: Mapping[str, Image]) -> None:
    node.execute("docker", "load", stdin=archive)
    if not pinned:
        return
    # Only a pull gives an image a digest, so edit the engine's index while it is stopped.
    node.execute("sh", "-c", "p=$(cat /run/docker.pid); kill $p; tail --pid=$p -s 0.1 -f /dev/null")
    (file,) = node.path("/var/lib/docker/image").glob("*/repositories.json")
    index = json.loads(file.read_text())
    for name, image in pinned.items():
        repository = _tag(name).rpartition(":")[0]
        index["Repositories"][repository][f"{repository}@{name.partition('@')[2]}"] = image.id
    file.write_text(json.dumps(index))
    node.execute("sh", "-c", "setsid dockerd >>/srv/dockerd.log 2>&1 &")
    eventually(lambda: node.run("docker", "version").returncode == 0, DEADLINE_S, "dockerd")


def _replace_dockerfiles(stack: Stack) -> None:
    built = [service for service in stack.services.values() if "build" in service.config]
    # Other services can run an image that one service builds.
    images = {service.config["image"] for service in built if "image" in service.config}
    users = [*built, *(s for s in stack.services.values() if s.config.get("image") in images)]
    ports = " ".join({str(port) for service in users for port in stack.list_ports(service)})
    stages = {service.config["build"].get("target", "main") for service in built}
    text = "".join(f'FROM {BASE} AS {stage}\nENV STANDIN_PORTS="{ports}"\n' for stage in stages)
    for service in built:
        build = service.config["build"]
        file = stack.project.machine.path(posixpath.join(build["context"], build["dockerfile"]))
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)


def _build_layer(stacks: Sequence[Stack]) -> bytes:
    services = [service for stack in stacks for service in stack.services.values()]
    accounts = {name for s in services for name in s.config.get("user", "").split(":")}
    names = sorted(name for name in accounts - {"root"} if name.isalpha())
    ids = {"root": 0, **{name: 900 + index for index, name in enumerate(names)}}
    files = {
        ".standin/busybox": Path(shutil.which("busybox") or "").read_bytes(),
        MAIN: Path(__file__).with_name("standin.sh").read_bytes(),
        "etc/passwd": "".join(f"{n}:x:{i}:{i}::/:/bin/sh\n" for n, i in ids.items()).encode(),
        "etc/group": "".join(f"{name}:x:{number}:\n" for name, number in ids.items()).encode(),
        **{path: text.encode() for stack in stacks for path, text in _list_scripts(stack)},
    }
    links = {f".standin/{name}": "busybox" for name in _APPLETS}
    links |= {path: f"/{MAIN}" for service in services for path in _list_executables(service)}
    # An image that runs without root privileges owns the directories of its volumes.
    directories = {"/tmp"} | {
        mount["target"]
        for service in services
        for mount in service.mounts
        if mount["type"] == "volume" and not service.is_root
    }
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for path in sorted(directories):
            entry = tarfile.TarInfo(path.strip("/"))
            entry.type, entry.mode = tarfile.DIRTYPE, 0o777
            tar.addfile(entry)
        for path, content in files.items():
            entry = tarfile.TarInfo(path)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
        for path, target in links.items():
            entry = tarfile.TarInfo(path)
            entry.type, entry.linkname = tarfile.SYMTYPE, target
            tar.addfile(entry)
    return out.getvalue()


def _list_executables(service: Service) -> Iterator[str]:
    entrypoint = service.config.get("entrypoint")
    main = service.config["command"] if entrypoint == [] else entrypoint or ()
    for name in (*main[:1], *service.health_check[:1], *(hook[0] for hook in service.hooks)):
        directory = service.config.get("working_dir", "/") if "/" in name else "/bin"
        yield posixpath.normpath(posixpath.join(directory, name)).lstrip("/")


def _list_scripts(stack: Stack) -> Iterator[tuple[str, str]]:
    for service in stack.services.values():
        if service.health_check:
            # Every URL must lead to the container that is being checked.
            lines = ["[ -e /dev/shm/ready ] || exit 1"]
            for host, port in list_urls(service.health_check):
                lines.append(f'[ "$(fetch {host}:{port})" = "$(cat /dev/shm/id)" ] || exit 1')
            yield f"{_script_path(service.health_check[1:])}.health", "\n".join(lines)
        for hook in service.hooks:
            yield f"{_script_path(hook[1:])}.once", ""
        if service.is_one_shot:
            words = service.arguments or [_tag(service.config["image"])]
            yield f"{_script_path(words)}.once", "\n".join(_run_once(stack, service))


def _run_once(stack: Stack, service: Service) -> Iterator[str]:
    for name, dependency in service.config.get("depends_on", {}).items():
        if dependency["condition"] == "service_healthy":
            yield f"fetch {name}:{PROBE_PORT} || exit 1"
    for index, mount in enumerate(service.mounts):
        if is_writable(stack, service, mount):
            target, name = shlex.quote(mount["target"]), marker(service, index)
            yield f"[ ! -d {target} ] || touch {target}/{name} || exit 1"


def is_writable(stack: Stack, service: Service, mount: Mapping[str, str]) -> bool:
    """Return whether the service could write to a mount if Compose ran it on the client."""
    if mount.get("read_only") or mount.get("source", "").endswith(".sock"):
        return False
    if service.is_root or mount["type"] == "volume":
        return True
    source = stack.project.machine.path(mount["source"])
    return source.exists() and str(source.stat().st_uid) == service.config["user"].split(":")[0]


def _script_path(arguments: Sequence[str]) -> str:
    return f".standin/commands/{_digest(arguments)}"


def _digest(words: Sequence[str]) -> str:
    return hashlib.md5(("\n".join(words) + "\n").encode(), usedforsecurity=False).hexdigest()
