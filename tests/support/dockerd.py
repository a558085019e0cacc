"""Runs a private Docker engine for tests, with Skep's runtime and two small images.

containerd and dockerd use separate directories and sockets, and do not touch the host network. When
given a network namespace, dockerd sets up its bridge and firewall rules there, as it would on a
user's machine.

The images are built from local files. `BUSYBOX` contains one static binary. `GLIBC` includes the C
library, so it resolves names the way most applications do. Tests inspect the engine through
`Dockerd.get` and similar methods, which use plain HTTP and no Skep code.
"""

from __future__ import annotations

import contextlib
import functools
import http.client
import io
import json
import os
import shutil
import signal
import socket
import subprocess
import tarfile
import tempfile
import time
import urllib.parse
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from skep.worker.engine.docker.adapters import setup
from tests.support import podman
from tests.support.engines import OWN, EngineKind
from tests.support.local_cluster import eventually
from tests.support.suspended import suspend

BUSYBOX = "skep-test/busybox:1"
GLIBC = "skep-test/glibc:1"
# Startup takes a second or two on an idle machine, but much longer in CI.
START_DEADLINE_S = 60.0
CALL_DEADLINE_S = 60.0
_PROGRAMS = ("dockerd", "containerd", "runc", "busybox")
_GLIBC_PROGRAMS = ("/bin/sh", "/bin/cat", "/bin/sleep", "/usr/bin/getent", "/usr/bin/id")


@functools.cache
def unavailable_reason() -> str:
    """Return the reason why a Docker engine cannot run here, or "" if it can."""
    if os.geteuid() != 0:
        return "requires root to start a private Docker engine"
    programs = podman.PROGRAMS if podman.IS_ENABLED else _PROGRAMS
    missing = [name for name in programs if shutil.which(name) is None]
    if missing:
        return f"requires {', '.join(missing)}: apt-get install docker.io busybox-static"
    return ""


class UnixConnection(http.client.HTTPConnection):
    """An HTTP connection over a Unix socket."""

    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=CALL_DEADLINE_S)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


class ApiError(Exception):
    """An error response from the engine, with its HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"{status}: {message}")
        self.status = status


class Dockerd:
    """A Docker engine. It can be started and killed repeatedly until `remove` is called.

    With `disk_bytes`, images and containers are stored on a dedicated tmpfs of that size. With the
    systemd cgroup driver, the engine can run without systemd, but then it can only start containers
    on Skep networks.
    """

    def __init__(
        self,
        *,
        has_live_restore: bool = True,
        disk_bytes: int | None = None,
        cgroup_driver: str = "cgroupfs",
        namespace: Path | None = None,
        kind: EngineKind = OWN,
    ) -> None:
        self.kind = kind
        # Socket paths must be short, and pytest's temporary paths are too long.
        self.directory = Path(tempfile.mkdtemp(prefix="skd-", dir="/tmp"))
        self.socket = self.directory / "docker.sock"
        self.url = f"unix://{self.socket}"
        self.config = self.directory / "daemon.json"
        self._namespace = namespace
        self._containerd: subprocess.Popen[bytes] | None = None
        self._dockerd: subprocess.Popen[bytes] | None = None
        self.has_crashed = False
        self.data = self.directory / "data"
        if disk_bytes is not None:
            self.data.mkdir()
            size = ("-o", f"size={disk_bytes}")
            subprocess.run(("mount", "-t", "tmpfs", *size, "skep-test", str(self.data)), check=True)
        config: dict[str, Any] = {
            "live-restore": has_live_restore,
            "exec-opts": [f"native.cgroupdriver={cgroup_driver}"],
            # The address range of local clusters.
            "insecure-registries": ["172.30.0.0/16"],
        }
        if kind.store == "containerd":
            config["features"] = {"containerd-snapshotter": True}
        self.config.write_text(json.dumps(config))
        if kind.is_podman:
            podman.configure(self.directory, self.data)
            return
        setup.install(self.directory / "runtime")
        setup.configure(self.config, self.directory / "runtime" / setup.PROGRAM)
        (self.directory / "containerd.toml").write_text(
            f'version = 2\nroot = "{self.directory}/containerd"\nstate = '
            f'"{self.directory}/c-state"\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]\n'
            f'[grpc]\naddress = "{self.directory}/containerd.sock"\n'
        )

    @property
    def pid(self) -> int:
        """The PID of dockerd."""
        assert self._dockerd is not None
        return self._dockerd.pid

    @property
    def environ(self) -> dict[str, str]:
        """The environment variables that point commands at this engine."""
        if self.kind.is_podman:
            return podman.environment(self.directory)
        return {"DOCKER_HOST": self.url}

    @property
    def log(self) -> str:
        """The contents of dockerd's log."""
        return (self.directory / "dockerd.log").read_text(errors="replace")

    def start(self) -> None:
        """Start any stopped processes and wait until the engine responds."""
        if self._containerd is None and not self.kind.is_podman:
            self._containerd = self._run(
                "containerd", "containerd", "--config", f"{self.directory}/containerd.toml"
            )
        if self._dockerd is None:
            self.socket.unlink(missing_ok=True)
            self._dockerd = self._run("dockerd", *self._command(), beside=self._containerd)
        deadline = time.monotonic() + START_DEADLINE_S
        while not self._is_responding():
            assert self._dockerd.poll() is None, f"dockerd exited: {self.log[-2000:]}"
            assert time.monotonic() < deadline, f"dockerd is not responding: {self.log[-2000:]}"
            time.sleep(0.02)

    def kill(self, number: signal.Signals = signal.SIGKILL) -> None:
        """Terminate dockerd with a signal. containerd keeps running."""
        if self._dockerd is not None:
            self.has_crashed |= number == signal.SIGKILL
            self._dockerd.send_signal(number)
            self._dockerd.wait(START_DEADLINE_S)
            self._dockerd = None

    def pause(self) -> None:
        """Suspend dockerd, so that connections stay open but get no response."""
        suspend(self.pid)

    def resume(self) -> None:
        """Resume dockerd after `pause`."""
        os.kill(self.pid, signal.SIGCONT)

    def forget_containers(self) -> None:
        """Restart the engine so that it no longer lists its containers, which keep running.

        Docker 28 is switched to the other image store. Older engines and Podman lose their records
        of containers. Volumes stay, and `BUSYBOX` is imported again.
        """
        version = self.get("/version")["Version"]
        forgotten = {row["Id"] for row in self.containers()}
        self.kill(signal.SIGTERM)
        if self.kind.is_podman:
            podman.forget_containers(self.data)
        elif int(version.partition(".")[0]) >= 28:
            config = json.loads(self.config.read_text())
            is_enabled = config.get("features", {}).get("containerd-snapshotter", False)
            config["features"] = {"containerd-snapshotter": not is_enabled}
            self.config.write_text(json.dumps(config))
        else:
            for path in (self.data / "containers").glob("*/config.v2.json"):
                path.unlink()
        self.start()
        self.make_image(BUSYBOX, busybox_files(), 'CMD ["sh"]', "ENV PATH=/bin")
        # An agent may already have created their replacements.
        assert forgotten.isdisjoint(row["Id"] for row in self.containers())

    def remove(self) -> None:
        """Stop all of the engine's processes and remove its files and mounts."""
        if self._dockerd is not None and self._is_responding():
            self.clear()
        self.kill(signal.SIGTERM)
        for pid in self.shims():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if self._containerd is not None:
            self._containerd.terminate()
            self._containerd.wait(START_DEADLINE_S)
            self._containerd = None
        for target in self._mounts():
            subprocess.run(["umount", "-l", target], check=False, capture_output=True)
        shutil.rmtree(self.directory, ignore_errors=True)

    def clear(self) -> None:
        """Remove all containers and all named volumes."""
        # Podman removes a container only after those that have joined its namespaces.
        previous = None
        while (ids := {item["Id"] for item in self.containers()}) and ids != previous:
            previous = ids
            for container_id in ids:
                with contextlib.suppress(ApiError):
                    self.call("DELETE", f"/containers/{container_id}?force=1&v=1")
        for item in self.get("/volumes")["Volumes"] or ():
            with contextlib.suppress(ApiError):
                self.call("DELETE", f"/volumes/{item['Name']}?force=1")

    # Engine API

    def call(self, method: str, path: str, body: Any = None, *, data: bytes = b"") -> Any:
        """Call the API and return the parsed JSON response, or its text if it is not JSON.

        Raises:
            ApiError: The status is 400 or higher.
        """
        connection = self.open()
        try:
            headers = {"Content-Type": "application/json" if not data else "application/x-tar"}
            payload = data or (b"" if body is None else json.dumps(body).encode())
            connection.request(method, f"/v1.41{path}", payload, headers)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
        finally:
            connection.close()
        if response.status >= 400:
            raise ApiError(response.status, text)
        with contextlib.suppress(ValueError):
            return json.loads(text)
        return text

    def open(self) -> http.client.HTTPConnection:
        """Open a connection to the engine."""
        return UnixConnection(str(self.socket))

    def get(self, path: str) -> Any:
        """Send a GET request and return the response."""
        return self.call("GET", path)

    def containers(self) -> list[dict[str, Any]]:
        """List all containers, including stopped ones."""
        containers: list[dict[str, Any]] = self.get("/containers/json?all=1")
        return containers

    def inspect(self, name: str) -> dict[str, Any]:
        """Inspect a container."""
        container: dict[str, Any] = self.get(f"/containers/{name}/json")
        return container

    def make_image(self, name: str, files: bytes, *changes: str) -> None:
        """Import a single-layer image from a tar archive, applying Dockerfile instructions."""
        repository, _, tag = name.rpartition(":")
        query = [("fromSrc", "-"), ("repo", repository), ("tag", tag)]
        query += [("changes", change) for change in changes]
        response = self.call("POST", f"/images/create?{urllib.parse.urlencode(query)}", data=files)
        assert "error" not in str(response), response

    def build_image(self, name: str, *lines: str) -> None:
        """Build an image from the lines of a Dockerfile."""
        out = io.BytesIO()
        with tarfile.open(fileobj=out, mode="w") as tar:
            _add_text(tar, "Dockerfile", "\n".join(lines) + "\n")
        response = self.call("POST", f"/build?t={urllib.parse.quote(name)}", data=out.getvalue())
        assert "error" not in str(response), response

    def shims(self) -> dict[int, str]:
        """Return container IDs by the PID of their shim. Shims outlive the other processes."""
        shims = {}
        for entry in Path("/proc").iterdir():
            if entry.name.isdecimal():
                with contextlib.suppress(OSError):
                    argv = (entry / "cmdline").read_text().split("\0")
                    if self.kind.is_podman:
                        owner = podman.container_of(self.directory, argv)
                    else:
                        is_shim = "shim" in argv[0] and f"{self.directory}/containerd.sock" in argv
                        owner = argv[argv.index("-id") + 1] if is_shim else ""
                    if owner:
                        shims[int(entry.name)] = owner
        return shims

    # Internals

    def _command(self) -> tuple[str, ...]:
        if self.kind.is_podman:
            return podman.command(self.url)
        without_network = ("--iptables=false", "--ip6tables=false", "--bridge=none")
        return (
            *(("nsenter", f"--net={self._namespace}") if self._namespace else ()),
            *("dockerd", "--config-file", str(self.config), "--host", self.url),
            *("--containerd", f"{self.directory}/containerd.sock"),
            *("--data-root", str(self.data), "--exec-root", f"{self.directory}/exec"),
            *("--pidfile", f"{self.directory}/dockerd.pid", "--userland-proxy=false"),
            *(() if self._namespace else without_network),
        )

    def _run(
        self, name: str, *command: str, beside: subprocess.Popen[bytes] | None = None
    ) -> subprocess.Popen[bytes]:
        if beside is None or not self.kind.packages:
            command = self.kind.command(*command)
        else:
            # The two processes must share a mount namespace. Once the first one is listening, it
            # has set up its mounts.
            eventually((self.directory / "containerd.sock").exists, START_DEADLINE_S)
            command = ("nsenter", f"--mount=/proc/{beside.pid}/ns/mnt", *command)
        with (self.directory / f"{name}.log").open("ab") as log:
            return subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | self.environ,
            )

    def _is_responding(self) -> bool:
        try:
            self.get("/_ping")
        except (OSError, http.client.HTTPException, ApiError):
            return False
        return True

    def _mounts(self) -> list[str]:
        lines = Path("/proc/self/mounts").read_text().splitlines()
        targets = [line.split()[1] for line in lines]
        return sorted((t for t in targets if t.startswith(f"{self.directory}/")), reverse=True)


@contextlib.contextmanager
def dockerd(**settings: Any) -> Iterator[Dockerd]:
    """Run an engine that has both test images. `settings` are passed to `Dockerd`."""
    engine = Dockerd(**settings)
    try:
        engine.start()
        engine.make_image(BUSYBOX, busybox_files(), 'CMD ["sh"]', "ENV PATH=/bin")
        engine.make_image(GLIBC, glibc_files(), 'CMD ["/bin/sh"]')
        yield engine
    finally:
        engine.remove()


@functools.cache
def busybox_files() -> bytes:
    """Return a tar archive of the host's busybox, with a symlink for each applet."""
    path = shutil.which("busybox")
    assert path is not None
    names = subprocess.run([path, "--list"], check=True, capture_output=True, text=True).stdout
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        _add_directories(tar, "bin", "etc", "tmp")
        tar.add(path, "bin/busybox")
        for name in names.split():
            if name != "busybox":
                link = tarfile.TarInfo(f"bin/{name}")
                link.type, link.linkname = tarfile.SYMTYPE, "busybox"
                tar.addfile(link)
        _add_text(tar, "etc/passwd", "root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n")
        _add_text(tar, "etc/group", "root:x:0:\nnogroup:x:65534:\n")
    return out.getvalue()


@functools.cache
def glibc_files() -> bytes:
    """Return a tar archive of a few binaries, the C library, and its name resolution files."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        _add_directories(tar, "bin", "etc", "tmp", "usr", "usr/bin")
        seen: set[str] = set()
        for program in _GLIBC_PROGRAMS:
            tar.add(os.path.realpath(program), program.lstrip("/"))
            seen.update(libraries(program))
        libc = next(path for path in seen if path.rpartition("/")[2].startswith("libc.so"))
        for name in ("libnss_dns.so.2", "libnss_files.so.2", "libresolv.so.2"):
            path = Path(libc).parent / name
            if path.exists():
                seen.add(str(path))
        for path_text in sorted(seen):
            tar.add(os.path.realpath(path_text), path_text.lstrip("/"))
        _add_text(tar, "etc/nsswitch.conf", "passwd: files\ngroup: files\nhosts: files dns\n")
        _add_text(tar, "etc/passwd", "root:x:0:0::/:/bin/sh\n")
        _add_text(tar, "etc/group", "root:x:0:\n")
    return out.getvalue()


def libraries(program: str) -> Iterator[str]:
    """Yield the absolute paths of the shared libraries that a binary or library loads."""
    output = subprocess.run(["ldd", program], check=True, capture_output=True, text=True).stdout
    for line in output.splitlines():
        for word in line.split():
            if word.startswith("/"):
                yield os.path.normpath(word)


def _add_directories(tar: tarfile.TarFile, *names: str) -> None:
    for name in names:
        entry = tarfile.TarInfo(name)
        entry.type, entry.mode = tarfile.DIRTYPE, 0o1777 if name == "tmp" else 0o755
        tar.addfile(entry)


def _add_text(tar: tarfile.TarFile, name: str, text: str) -> None:
    entry = tarfile.TarInfo(name)
    entry.size, entry.mode = len(text.encode()), 0o644
    tar.addfile(entry, io.BytesIO(text.encode()))
