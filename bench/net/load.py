"""Servers and load generators, and the processor time that the machine takes for them."""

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
    KEPT,
    LOADS,
    NEW,
    BadOutput,
    Load,
    Reading,
    parse_iperf,
    parse_wrk,
)
from tests.support import forked
from tests.support.netns import run_in

WEB_PORT, BULK_PORT = 8080, 5201
CONNECTIONS = 32
SPAN_S, PATIENT_S = 1.0, 3.0
PATIENCE_S = 20.0
START_S = 60.0
# The kernel counts the machine's processor time in such steps.
TICK_S = 0.01
TOOLS = ("wrk", "iperf3", "nginx")
# The size of health checks and small API answers.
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
# A shell that joins a control group, if there is one, and executes the program.
JOIN = '[ -z "$0" ] || echo $$ > "$0/cgroup.procs"; exec "$@"'
HERE = Path("/proc/self/ns/net")

T = TypeVar("T")
Process = forked.Program | subprocess.Popen[bytes]


def missing() -> str:
    """Why this machine can't run the load; "" if it can."""
    absent = [tool for tool in TOOLS if shutil.which(tool) is None]
    return f"not installed: {', '.join(absent)}" if absent else ""


@dataclass(frozen=True)
class Target:
    """Where clients run and connect to: the ports of a web server and of iperf3. Clients join
    `cgroup`."""

    namespace: Path
    host: str
    web_port: int = WEB_PORT
    bulk_port: int = BULK_PORT
    cgroup: str = ""


@dataclass
class Programs:
    """Started processes, which `close` stops. Their output goes to files in `folder`."""

    folder: Path
    processes: list[Process] = field(default_factory=list)

    def start(self, namespace: Path, name: str, *command: str) -> subprocess.Popen[bytes]:
        """A process in that namespace."""
        with (self.folder / f"{name}.out").open("wb") as output:

            def start() -> subprocess.Popen[bytes]:
                return subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=output, stderr=subprocess.STDOUT
                )

            process = run_in(namespace, start)
        self.processes.append(process)
        return process

    def start_module(self, namespace: Path, name: str, module: str, *words: str) -> Process:
        """A Python module in that namespace, without input."""
        command = ("nsenter", f"--net={namespace}", "--", sys.executable, "-m", module, *words)
        with (self.folder / f"{name}.out").open("wb") as output:
            process = forked.start(command, output)
        self.processes.append(process)
        return process

    def said(self, name: str) -> str:
        """The output of a process so far."""
        return (self.folder / f"{name}.out").read_text(errors="replace")

    def close(self) -> None:
        """Stop all of them; processes that ignore SIGTERM are killed."""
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
def programs(folder: Path) -> Iterator[Programs]:
    """A context for processes, which are stopped at its end."""
    folder.mkdir(parents=True, exist_ok=True)
    made = Programs(folder)
    try:
        yield made
    finally:
        made.close()


def start_servers(made: Programs, namespace: Path, address: str, name: str = "server") -> None:
    """Start a web server and iperf3's, and wait until they listen."""
    text = NGINX.format(folder=made.folder, name=name, address=address, port=WEB_PORT, text=TEXT)
    config = made.folder / f"{name}.conf"
    config.write_text(text)
    tune(namespace)
    made.start(namespace, f"{name}-web", "nginx", "-c", str(config))
    bulk = ("iperf3", "--server", "--bind", address, "--port", str(BULK_PORT))
    made.start(namespace, f"{name}-bulk", *bulk)
    for port in (WEB_PORT, BULK_PORT):
        until_open(namespace, address, port)


def tune(namespace: Path) -> None:
    """Allow tens of thousands of recently closed connections."""

    def write() -> None:
        values = {
            "net/ipv4/ip_local_port_range": "1024 65000",
            "net/core/somaxconn": "8192",
            "net/ipv4/tcp_max_syn_backlog": "8192",
        }
        for name, value in values.items():
            Path("/proc/sys", name).write_text(value)

    run_in(namespace, write)


def until_open(namespace: Path, host: str, port: int) -> None:
    """Wait until a connection is accepted. Raises TimeoutError."""
    deadline = time.monotonic() + START_S
    address = "127.0.0.1" if host == "0.0.0.0" else host

    def attempt() -> bool:
        with contextlib.suppress(OSError), socket.create_connection((address, port), 1.0):
            return True
        return False

    while not run_in(namespace, attempt):
        if time.monotonic() > deadline:
            raise TimeoutError(f"nothing listens on {host}:{port} within {START_S:g} s")
        time.sleep(0.02)


def _run_once(load: Load, target: Target, span_s: float) -> Reading:
    before_s = busy_s()
    text = _client(target, _command(load, target, span_s))
    used_s = max(busy_s() - before_s, TICK_S)
    parse = parse_iperf if load is BULK else parse_wrk
    rate, pieces, errors = parse(text)
    return Reading(rate, pieces, used_s, errors)


def in_turns(
    targets: Mapping[str, Target], rounds: int, span_s: float
) -> dict[str, dict[Load, list[Reading]]]:
    """All loads of all targets, one target after the other, in rounds. Raises BadOutput."""
    found: dict[str, dict[Load, list[Reading]]] = {
        name: {load: [] for load in LOADS} for name in targets
    }
    for _ in range(rounds):
        for load in LOADS:
            for name, target in targets.items():
                found[name][load].append(measure(load, target, span_s))
    return found


def measure(load: Load, target: Target, span_s: float = SPAN_S) -> Reading:
    """Run one load for `span_s`, and again for longer if that gives no result: wrk may be stopped
    while it starts, and iperf3 may still be busy with the previous client. Raises BadOutput."""

    def attempt(for_s: float) -> Reading:
        time.sleep(0.0 if for_s == span_s else min(for_s, 0.5))
        return _run_once(load, target, for_s)

    return ever_longer(attempt, span_s)


def ever_longer(attempt: Callable[[float], T], span_s: float) -> T:
    """The result of a load generator that runs for `span_s`, or longer if that fails: on a busy
    machine, a short time may end without an answer. Raises BadOutput."""
    while span_s < PATIENT_S:
        with contextlib.suppress(BadOutput):
            return attempt(span_s)
        span_s = min(4 * span_s, PATIENT_S)
    return attempt(span_s)


def wrk_for(span_s: float) -> tuple[str, ...]:
    """The beginning of wrk's command line. It knows whole seconds only, and ends early by Ctrl-C's
    signal, unless that comes while it starts."""
    wrk = ("wrk", "-t1", f"-c{CONNECTIONS}", f"-d{math.ceil(span_s)}")
    return ("timeout", "--signal=INT", f"{span_s:g}", *wrk) if span_s % 1 else wrk


def _command(load: Load, target: Target, span_s: float) -> list[str]:
    if load is BULK:
        where = ["--client", target.host, "--port", str(target.bulk_port)]
        much = ["--time", f"{span_s:g}"] if span_s >= 1 else ["--bytes", "1M"]
        return ["iperf3", *where, *much, "--json"]
    assert load in (KEPT, NEW)
    closing = ["-H", "Connection: close"] if load is NEW else []
    url = f"http://{target.host}:{target.web_port}/"
    return [*wrk_for(span_s), *closing, url]


def _client(target: Target, command: Sequence[str]) -> str:
    """Its output."""

    def start() -> subprocess.Popen[bytes]:
        words = ["sh", "-c", JOIN, target.cgroup, *command]
        return subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    with run_in(target.namespace, start) as process:
        try:
            text, _ = process.communicate(timeout=PATIENCE_S)
        except subprocess.TimeoutExpired:
            process.kill()
            raise BadOutput(f"{' '.join(command)}: no end within {PATIENCE_S:g} s") from None
    return text.decode(errors="replace")


def cpu_s(pids: Sequence[int]) -> float:
    """Seconds of CPU that these processes have used so far."""
    spent_ns = 0
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                spent_ns += int((thread / "schedstat").read_text().split()[0])
    return spent_ns / 1e9
