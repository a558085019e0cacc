"""Tests for watching the ports of real processes that share the node's network."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from pathlib import Path

import pytest

from skep.domain.base import TaskId, replace
from skep.worker.engine.adapters import port_watcher
from skep.worker.engine.protocol import PortWatch
from tests.unit.worker.engine.process.adapters.harness import Harness, eventually, run_with_harness

pytestmark = [pytest.mark.slow, pytest.mark.process]
T1, OWN = TaskId("t1"), "127.9.16.1"

# The arguments are the address, the port, whether to exclude IPv4, and a file for the PID.
SERVER = """
import os, signal, socket, sys
address, port, v6only, marker = sys.argv[1:]
commands = {signal.SIGUSR1, signal.SIGUSR2}
signal.pthread_sigmask(signal.SIG_BLOCK, commands)
while True:
    server = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    if ":" in address:
        server.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(v6only))
    server.bind((address, int(port)))
    server.listen()
    with open(marker, "w") as file:
        file.write("listening")
    server.close() if signal.sigwait(commands) == signal.SIGUSR1 else server.shutdown(0)
    signal.sigwait(commands)
"""


def build_watch() -> PortWatch:
    with socket.create_server(("", 0)) as server:
        return PortWatch(ports=(1, server.getsockname()[1]), address=OWN)


async def serve(harness: Harness, watch: PortWatch, address: str, *, v6only: bool = False) -> int:
    marker = harness.root / "listening"
    arguments = (address, str(watch.ports[1]), str(int(v6only)), str(marker))
    await harness.run("t1", sys.executable, "-ISc", SERVER, *arguments)
    await eventually(marker.exists)
    return (await harness.engine.start(T1)).pid


@pytest.mark.parametrize(
    ("address", "v6only", "is_reachable"),
    [
        (OWN, False, True),
        ("0.0.0.0", False, True),
        ("::", False, True),
        ("::", True, False),
        ("127.0.0.1", False, False),
    ],
)
def test_only_addresses_that_clients_reach_count(
    tmp_path: Path, address: str, v6only: bool, is_reachable: bool
) -> None:
    async def body(harness: Harness) -> None:
        watch = build_watch()
        await serve(harness, watch, address, v6only=v6only)
        state = await harness.engine.watch_ports(T1, watch)
        expected = (True, "") if is_reachable else (False, address)
        assert (bool(state.open_ports), "".join(host for _, host in state.unreachable)) == expected
        assert (await harness.engine.watch_ports(T1, replace(watch, address=""))).open_ports

    run_with_harness(tmp_path, body)


@pytest.mark.parametrize("address", [OWN, "::", f"::ffff:{OWN}", "127.0.0.1"])
def test_listeners_are_found_without_entering_the_namespace(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, address: str
) -> None:
    def deny(*_: object) -> None:
        raise PermissionError

    monkeypatch.setattr(port_watcher, "list_listeners", deny)

    async def body(harness: Harness) -> None:
        watch = build_watch()
        await serve(harness, watch, address)
        state = await harness.engine.watch_ports(T1, watch)
        expected = (False, address) if address == "127.0.0.1" else (True, "")
        assert (bool(state.open_ports), "".join(host for _, host in state.unreachable)) == expected

    run_with_harness(tmp_path, body)


def test_listener_of_another_process_does_not_count(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        watch = replace(build_watch(), open_ports=(), timeout_s=0.05)
        await harness.run("t1", "sleep", "1000")
        with socket.create_server(("", watch.ports[1])):
            assert not (await harness.engine.watch_ports(T1, watch)).open_ports

    run_with_harness(tmp_path, body)


@pytest.mark.parametrize("command", [signal.SIGUSR1, signal.SIGUSR2], ids=["close", "shutdown"])
def test_watch_ends_when_the_task_stops_or_starts_listening(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: signal.Signals
) -> None:
    monkeypatch.setattr(port_watcher, "SWEEP_PERIOD_S", 0.01)
    monkeypatch.setattr(port_watcher, "RELOAD_S", 0.01)
    sweeps, sweep = [], port_watcher.PortWatcher._sweep

    def count_sweep(watcher: port_watcher.PortWatcher) -> None:
        sweeps.append(watcher)
        sweep(watcher)

    monkeypatch.setattr(port_watcher.PortWatcher, "_sweep", count_sweep)

    async def body(harness: Harness) -> None:
        watch = build_watch()
        pid = await serve(harness, watch, OWN)
        for known in (watch.ports[1:], ()):
            request = replace(watch, open_ports=known)
            watching = asyncio.create_task(harness.engine.watch_ports(T1, request))
            sweeps.clear()
            await eventually(lambda: len(sweeps) > 2)
            assert not watching.done()
            os.kill(pid, command)
            assert (await watching).open_ports == (() if known else watch.ports[1:])

    run_with_harness(tmp_path, body)


@pytest.mark.parametrize("address", [OWN, "0.0.0.0"])
def test_first_listener_does_not_hide_a_later_one(tmp_path: Path, address: str) -> None:
    async def body(harness: Harness) -> None:
        with socket.create_server(("", 0)) as one, socket.create_server(("", 0)) as other:
            ports = tuple(sorted(server.getsockname()[1] for server in (one, other)))
        script = (
            "import signal, socket; signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1});"
            f"first = socket.create_server({(address, ports[0])});"
            "signal.sigwait({signal.SIGUSR1});"
            f"second = socket.create_server(('', {ports[1]})); signal.pause()"
        )
        await harness.run("t1", sys.executable, "-ISc", script)
        watch = PortWatch(ports=ports, address=OWN, open_ports=(), timeout_s=10.0)
        assert (await harness.engine.watch_ports(T1, watch)).open_ports == ports[:1]
        os.kill((await harness.engine.start(T1)).pid, signal.SIGUSR1)
        state = await harness.engine.watch_ports(T1, replace(watch, open_ports=ports[:1]))
        assert state.open_ports == ports

    run_with_harness(tmp_path, body)
