"""Run servers and load generators, and measure the CPU time that the machine spends on them."""

from __future__ import annotations

import contextlib
import math
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from bench.machine import busy_s
from bench.net.figures import (
    BULK,
    KEEP_ALIVE,
    LOADS,
    NEW,
    BadOutput,
    Load,
    Sample,
    parse_iperf,
    parse_wrk,
)
from tests.support import forked
from tests.support.netns import run_in

WEB_PORT, BULK_PORT = 8080, 5201
CONNECTIONS = 32
SPAN_S, MAX_SPAN_S = 1.0, 3.0
TIMEOUT_S = 20.0
START_S = 60.0
# Resolution of the kernel's CPU time accounting.
TICK_S = 0.01
TOOLS = ("wrk", "iperf3", "nginx")
# The response is about the size of a health check or a small API response.
NGINX = """\
daemon off; master_process off; pid {folder}/{name}.pid; error_log {folder}/{name}.log crit;
events {{ worker_connections 8192; multi_accept on; }}
http {{
  access_log off; keepalive_requests 1000000000; client_body_temp_path {folder};
  proxy_temp_path {folder}; fastcgi_temp_path {folder}; uwsgi_temp_path {folder};
  scgi_temp_path {folder};
  server {{
    listen {address}:{port} backlog=8192;
    location / {{ default_type text/plain; return 200 "{text}"; }}
  }}
}}
"""
TEXT = "fifty bytes of text, as a service might answer it."
# Shell script that joins a cgroup, if one is specified, and then executes the command.
JOIN = '[ -z "$0" ] || echo $$ > "$0/cgroup.procs"; exec "$@"'
HERE = Path("/proc/self/ns/net")

T = TypeVar("T")
Process = forked.Program | subprocess.Popen[bytes]


def missing() -> str:
    """Return a message that lists the missing tools, or "" if all are installed."""
    absent = [tool for tool in TOOLS if shutil.which(tool) is None]
    return f"not installed: {', '.join(absent)}" if absent else ""


@dataclass(frozen=True)
class Target:
    """The clients' network namespace and cgroup, and the endpoints they connect to."""

    namespace: Path
    host: str
    web_port: int = WEB_PORT
    bulk_port: int = BULK_PORT
    cgroup: str = ""


@dataclass
class ProcessGroup:
    """Background processes that are stopped together. Their output is written to files."""

    folder: Path
    processes: list[Process] = field(default_factory=list)

    def start(self, namespace: Path, name: str, *command: str) -> subprocess.Popen[bytes]:
        """Start a process in a network namespace."""
        with (self.folder / f"{name}.out").open("wb") as output:

            def start() -> subprocess.Popen[bytes]:
                return subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=output, stderr=subprocess.STDOUT
                )

            process = run_in(namespace, start)
        self.processes.append(process)
        return process

    def start_module(self, namespace: Path, name: str, module: str, *args: str) -> Process:
        """Run a Python module in a network namespace, without standard input."""
        command = ("nsenter", f"--net={namespace}", "--", sys.executable, "-m", module, *args)
        with (self.folder / f"{name}.out").open("wb") as output:
            process = forked.start(command, output)
        self.processes.append(process)
        return process

    def output(self, name: str) -> str:
        """Return the output of a process so far."""
        return (self.folder / f"{name}.out").read_text(errors="replace")

    def close(self) -> None:
        """Stop all processes, killing any that ignore SIGTERM."""
        for process in self.processes:
            process.terminate()
        for process in reversed(self.processes):
            try:
                process.wait(5.0)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            if isinstance(process, subprocess.Popen) and process.stdin is not None:
                process.stdin.close()
        self.processes.clear()


@contextlib.contextmanager
def process_group(directory: Path) -> Iterator[ProcessGroup]:
    """Yield a `ProcessGroup`, and stop its processes on exit."""
    directory.mkdir(parents=True, exist_ok=True)
    group = ProcessGroup(directory)
    try:
        yield group
    finally:
        group.close()


def start_servers(group: ProcessGroup, namespace: Path, address: str, name: str = "server") -> None:
    """Start a web server and an iperf3 server, and wait until they listen."""
    text = NGINX.format(folder=group.folder, name=name, address=address, port=WEB_PORT, text=TEXT)
    config = group.folder / f"{name}.conf"
    config.write_text(text)
    tune(namespace)
    group.start(namespace, f"{name}-web", "nginx", "-c", str(config))
    bulk = ("iperf3", "--server", "--bind", address, "--port", str(BULK_PORT))
    group.start(namespace, f"{name}-bulk", *bulk)
    for port in (WEB_PORT, BULK_PORT):
        wait_for_port(namespace, address, port)


def tune(namespace: Path) -> None:
    """Tune a network namespace to allow tens of thousands of recently closed connections."""

    def write() -> None:
        values = {
            "net/ipv4/ip_local_port_range": "1024 65000",
            "net/core/somaxconn": "8192",
            "net/ipv4/tcp_max_syn_backlog": "8192",
        }
        for name, value in values.items():
            Path("/proc/sys", name).write_text(value)

    run_in(namespace, write)


def wait_for_port(namespace: Path, host: str, port: int) -> None:
    """Wait until a connection is accepted. Raises TimeoutError."""
    deadline = time.monotonic() + START_S
    address = "127.0.0.1" if host == "0.0.0.0" else host

    def attempt() -> bool:
        with contextlib.suppress(OSError), socket.create_connection((address, port), 1.0):
            return True
        return False

    while not run_in(namespace, attempt):
        if time.monotonic() > deadline:
            raise TimeoutError(
                f"timed out after {START_S:g} s waiting for {host}:{port} to accept connections"
            )
        time.sleep(0.02)


def _run_once(load: Load, target: Target, span_s: float) -> Sample:
    before_s = busy_s()
    text = _client(target, _command(load, target, span_s))
    used_s = max(busy_s() - before_s, TICK_S)
    parse = parse_iperf if load is BULK else parse_wrk
    rate, pieces, errors = parse(text)
    return Sample(rate, pieces, used_s, errors)


def measure_alternately(
    targets: Mapping[str, Target], rounds: int, span_s: float
) -> dict[str, dict[Load, list[Sample]]]:
    """Measure every load in rounds, alternating between the targets. Raises BadOutput."""
    samples: dict[str, dict[Load, list[Sample]]] = {
        name: {load: [] for load in LOADS} for name in targets
    }
    for _ in range(rounds):
        for load in LOADS:
            for name, target in targets.items():
                samples[name][load].append(measure(load, target, span_s))
    return samples


def measure(load: Load, target: Target, span_s: float = SPAN_S) -> Sample:
    """Run one load for `span_s`, and retry with a longer duration if there is no result.

    wrk may be interrupted during startup, and iperf3 may still be busy with the previous client.

    Raises:
        BadOutput: The longest attempt also produced no result.
    """

    def attempt(for_s: float) -> Sample:
        time.sleep(0.0 if for_s == span_s else min(for_s, 0.5))
        return _run_once(load, target, for_s)

    return retry_longer(attempt, span_s)


def retry_longer(attempt: Callable[[float], T], span_s: float) -> T:
    """Run a load generator for `span_s`, and retry with longer durations if it fails.

    On a busy machine, a short run can finish before any response arrives.

    Raises:
        BadOutput: The longest attempt also failed.
    """
    while span_s < MAX_SPAN_S:
        with contextlib.suppress(BadOutput):
            return attempt(span_s)
        span_s = min(4 * span_s, MAX_SPAN_S)
    return attempt(span_s)


def wrk_for(span_s: float) -> tuple[str, ...]:
    """Return the start of a wrk command line that runs for `span_s`.

    wrk accepts only whole seconds, so shorter runs are stopped with SIGINT. wrk ignores that signal
    during startup.
    """
    wrk = ("wrk", "-t1", f"-c{CONNECTIONS}", f"-d{math.ceil(span_s)}")
    return ("timeout", "--signal=INT", f"{span_s:g}", *wrk) if span_s % 1 else wrk


def _command(load: Load, target: Target, span_s: float) -> list[str]:
    if load is BULK:
        server = ["--client", target.host, "--port", str(target.bulk_port)]
        amount = ["--time", f"{span_s:g}"] if span_s >= 1 else ["--bytes", "1M"]
        return ["iperf3", *server, *amount, "--json"]
    assert load in (KEEP_ALIVE, NEW)
    closing = ["-H", "Connection: close"] if load is NEW else []
    url = f"http://{target.host}:{target.web_port}/"
    return [*wrk_for(span_s), *closing, url]


def _client(target: Target, command: Sequence[str]) -> str:
    """Run a client command and return its output."""

    def start() -> subprocess.Popen[bytes]:
        args = ["sh", "-c", JOIN, target.cgroup, *command]
        return subprocess.Popen(args, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    with run_in(target.namespace, start) as process:
        try:
            text, _ = process.communicate(timeout=TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            raise BadOutput(f"{' '.join(command)}: timed out after {TIMEOUT_S:g} s") from None
    return text.decode(errors="replace")


def cpu_s(pids: Sequence[int]) -> float:
    """Return the total CPU time of the processes, in seconds."""
    spent_ns = 0
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                spent_ns += int((thread / "schedstat").read_text().split()[0])
    return spent_ns / 1e9
