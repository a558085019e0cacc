"""Runs a recipe's client inside the stack's network, and controls it from the test.

The client is a process of the host's Python in the network namespace and cgroup of an idle task,
with that task's resolver configuration. It therefore needs no image. It writes 1, 2, 3 and so on,
and responds to one JSON request per line of its input.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

# Short enough to measure pauses, and long enough to leave the CPUs to the cluster.
INTERVAL_S = 0.1
PASSWORD = "a-test-password"
_CGROUPS = Path("/sys/fs/cgroup")
# Virtual IPs are implemented by BPF programs that are attached to the task's cgroup.
_ENTER = 'mount --bind "$0" /etc/resolv.conf; echo $$ >"$1/cgroup.procs"; shift; exec "$@"'


class Client(Protocol):
    """The class `Client` of a module in `tests.recipes.clients`.

    The constructor connects as the documentation describes. Any exception is a failed attempt,
    after which the client is closed and replaced. Every network call needs a timeout.

    The module also has two functions, which ask the application and not Skep:
    `list_members() -> dict[str, list[str]]` returns, by hostname, the working members that each
    member knows, including itself. `find_leader() -> str` returns the leader's hostname, or that of
    any member if there is no such role.
    """

    def write(self, number: int) -> None:
        """Store a number, and return only if the write was acknowledged."""

    def read(self) -> Collection[int]:
        """Return all stored numbers, without removing them."""

    def close(self) -> None:
        """Close the connection."""


class ClientError(Exception):
    """A call in the client's process raised an exception."""


class Writer:
    """The test's handle on the client's process."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def call(self, function: str, *arguments: object) -> Any:
        """Call a function of the client's module, or `read`. Raises ClientError."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(json.dumps([function, *arguments]), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, "the client exited; see client.log"
        response = json.loads(line)
        if "error" in response:
            raise ClientError(f"{function}: {response['error']}")
        return response["result"]

    def list_acknowledged(self) -> dict[int, float]:
        """Return the `time.monotonic()` of each acknowledged write, by number."""
        return dict(self.call("acknowledged"))


@contextlib.contextmanager
def run_writer(module: str, pid: int, paths: Sequence[Path], log: Path) -> Iterator[Writer]:
    """Run a client module in the network of the process `pid`, importing from `paths`."""
    resolver = log.with_name("resolv.conf")
    resolver.write_text(Path(f"/proc/{pid}/root/etc/resolv.conf").read_text())
    enter = ("nsenter", f"--net=/proc/{pid}/ns/net", "unshare", "--mount", "sh", "-ec", _ENTER)
    cgroups = next(path for path in (_CGROUPS / "unified", _CGROUPS) if path.exists())
    cgroup = cgroups / Path(f"/proc/{pid}/cgroup").read_text().partition("0::/")[2].strip()
    with (
        log.open("a") as errors,
        subprocess.Popen(
            (*enter, str(resolver), str(cgroup), sys.executable, "-m", __name__, module),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            env={"PATH": os.environ["PATH"], "PYTHONPATH": os.pathsep.join(map(str, paths))},
        ) as process,
    ):
        try:
            yield Writer(process)
        finally:
            process.kill()


def _write_forever(module: Any, acknowledged: list[tuple[int, float]]) -> None:
    number = 0
    while True:
        try:
            with contextlib.closing(module.Client()) as client:
                while True:
                    number += 1
                    client.write(number)
                    acknowledged.append((number, time.monotonic()))
                    time.sleep(INTERVAL_S)
        except Exception as error:
            print(time.strftime("%T"), number, repr(error), file=sys.stderr, flush=True)
            time.sleep(INTERVAL_S)


def main() -> None:
    """Write in the background, and serve requests until the input is closed."""
    module = importlib.import_module(sys.argv[1])
    acknowledged: list[tuple[int, float]] = []
    threading.Thread(target=_write_forever, args=(module, acknowledged), daemon=True).start()

    def read() -> list[int]:
        with contextlib.closing(module.Client()) as client:
            return list(client.read())

    functions = {**vars(module), "read": read, "acknowledged": acknowledged.copy}
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        try:
            response = {"result": functions[name](*arguments)}
        except Exception as error:
            response = {"error": repr(error)}
        print(json.dumps(response), flush=True)


if __name__ == "__main__":
    main()
