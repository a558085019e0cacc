"""Installs and runs the servers of `servers.yaml`, with or without their documented settings."""

from __future__ import annotations

import contextlib
import http.client
import http.server
import os
import re
import socket
import subprocess
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import yaml

from tests.clients.programs import install_python_packages
from tests.support import conda
from tests.support.local_cluster import eventually
from tests.support.suite import suite_root, with_suite

PAGE = Path(__file__).parents[2] / "docs/guides/graceful-shutdown.md"
SERVERS: dict[str, Any] = yaml.safe_load(Path(__file__).with_suffix(".yaml").read_text())
WAIT_S = 120.0
_JARS = (
    *("catalina", "coyote", "juli", "api", "jni", "util", "util-scan"),
    *("servlet-api", "annotations-api", "jaspic-api", "jsp-api", "el-api"),
)


def read_recipe() -> str:
    """Return the page's only block of JavaScript."""
    (block,) = re.findall(r"^```js\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    return str(block)


def read_table(heading: str) -> dict[str, list[str]]:
    """Return the cells of the first table under a heading of the page, by the first column."""
    section = PAGE.read_text().partition(f"# {heading}\n")[2]
    table = re.findall(r"(?:^\|.*\n)+", section, re.MULTILINE)[0]
    rows = (map(str.strip, line.split("|")[1:-1]) for line in table.splitlines()[2:])
    return {name: cells for name, *cells in rows}


def list_settings(cell: str) -> list[str]:
    """Return the code spans of a table cell."""
    return re.findall("`([^`]+)`", cell)


class Gate(http.server.ThreadingHTTPServer):
    """A backend that holds requests for /held, so that a test decides how long they take."""

    def __init__(self, host: str = "127.0.0.1") -> None:
        super().__init__((host, 0), _GateHandler)
        self.address = f"{host}:{self.server_port}"
        self.reached, self.released = threading.Semaphore(0), threading.Event()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def server_close(self) -> None:
        self.released.set()
        self.shutdown()
        super().server_close()


class _GateHandler(http.server.BaseHTTPRequestHandler):
    server: Gate

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.do_GET()

    def do_GET(self) -> None:
        if self.path == "/held":
            self.server.reached.release()
            self.server.released.wait()
        with contextlib.suppress(ConnectionError):
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok")


class Server:
    """An installed server. The constructor raises Unavailable if it cannot be downloaded."""

    def __init__(self, name: str) -> None:
        self.definition = SERVERS[name]
        packages = self.definition.get("debian")
        self._root = suite_root("trixie", packages) if packages else None
        path = [os.environ["PATH"]]
        if package := self.definition.get("conda"):
            path.insert(0, str(conda.install(*package) / "bin"))
        if requirement := self.definition.get("pypi"):
            path.insert(0, str(install_python_packages(requirement)))
        self.environment = {
            "PATH": ":".join(path),
            "GOCACHE": str(conda.prefix_of("go", "cache")),
            "JARS": ":".join(f"/usr/share/java/tomcat11-{jar}.jar" for jar in _JARS),
        }

    def wrap(self, script: str) -> tuple[str, ...]:
        """Return the command line that runs a shell script with the server's packages."""
        command = ("sh", "-c", script)
        return command if self._root is None else with_suite(self._root, *command)

    def run(self, script: str, home: Path) -> str:
        """Run a shell script, and return its output."""
        environment = self.environment | {"HOME": str(home)}
        result = subprocess.run(
            self.wrap(script),
            cwd=home,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        return result.stdout + result.stderr

    def prepare(self, home: Path, gate: Gate, host: str, port: int, without: Sequence[str]) -> str:
        """Write the files to `home` without these settings, and return the start script."""
        values = {"HOME": str(home), "GATE": gate.address, "HOST": host, "PORT": str(port)}
        files = {"start": self.definition["command"], **self.definition["files"]}
        for setting in without:
            assert any(setting in text for text in files.values()), f"not tested: {setting}"
        for name, text in files.items():
            lines = (line for line in text.splitlines(True) if not any(s in line for s in without))
            (home / name).parent.mkdir(parents=True, exist_ok=True)
            (home / name).write_text(re.sub(r"@([A-Z]+)@", lambda m: values[m[1]], "".join(lines)))
        self.run(self.definition.get("build", ""), home)
        return (home / "start").read_text()

    @contextlib.contextmanager
    def start(self, home: Path, gate: Gate, without: Sequence[str]) -> Iterator[Instance]:
        """Run the server as PID 1, as in a container, and wait until it responds."""
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        script = self.prepare(home, gate, "127.0.0.1", port, without)
        with contextlib.ExitStack() as stack:
            if proxy := self.definition.get("proxy"):
                stack.enter_context(self._spawn(proxy, home))
            instance = Instance(stack.enter_context(self._spawn(script, home)), port)
            eventually(instance.is_ready, WAIT_S, f"the server responds; see {home}/log")
            yield instance

    @contextlib.contextmanager
    def _spawn(self, script: str, home: Path) -> Iterator[subprocess.Popen[bytes]]:
        # Apache httpd signals its whole process group.
        command = ("unshare", "--pid", "--kill-child", "setsid", *self.wrap(script))
        environment = self.environment | {"HOME": str(home)}
        with (
            (home / "log").open("a") as log,
            subprocess.Popen(command, cwd=home, env=environment, stdout=log, stderr=log) as process,
        ):
            try:
                yield process
            finally:
                process.kill()


class Instance:
    """A running server."""

    def __init__(self, parent: subprocess.Popen[bytes], port: int) -> None:
        self.parent, self.port = parent, port

    def connect(self) -> contextlib.closing[http.client.HTTPConnection]:
        """Return a connection that is kept alive unless a response says otherwise."""
        return contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, WAIT_S))

    def is_ready(self) -> bool:
        with self.connect() as connection:
            return post(connection)

    def send_signal(self, number: int) -> None:
        pid = self.parent.pid
        os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), number)


def post(
    connection: http.client.HTTPConnection, path: str = "/ok", host: str = "localhost"
) -> bool:
    """Send a POST without retries, and return whether it succeeded."""
    try:
        connection.request("POST", path, b"x", {"Host": host})
        response = connection.getresponse()
        return (response.read(), response.status) == (b"ok", 200)
    except (OSError, http.client.HTTPException):
        connection.close()
        return False
