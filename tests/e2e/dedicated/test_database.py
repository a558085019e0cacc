"""The cluster store with real processes: three managers are killed and suspended under load.

The clients' history must always be linearizable. `SKEP_TEST_LONG=1` (or the long suite) runs fifty
rounds.
"""

from __future__ import annotations

import asyncio
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path
from random import Random

import pytest

from skep.client.adapters.grpc import client_env
from skep.client.calls import Caller
from skep.client.errors import ClientError
from skep.domain.messages.control import GetRequest, UpdateNodeRequest
from skep.domain.rows.nodes import Node
from tests.support.linearizable import Outcome, anomaly
from tests.support.managers import Managers
from tests.support.registers import History, RegisterClient
from tests.support.settings import IS_LONG

ROUNDS = 50 if IS_LONG else 2
CLERKS = 8
LABELS = ("a", "b")
PAUSE_S = 0.02
CALL_DEADLINE_S = 10.0
# Ten times as long as starting and electing a leader takes on an idle machine.
BACK_S = 60.0
LONGEST_STOP_S = 4.0


class Load:
    """Clients that run while the context is open, and read all registers when it exits."""

    def __init__(self, managers: Managers, rng: Random) -> None:
        self.history = History(time.monotonic)
        self._managers = managers
        self._rng = rng
        self._is_busy = True
        self._acted = asyncio.Event()
        self._clerks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Load:
        self._clerks = [asyncio.create_task(self._work(number)) for number in range(CLERKS)]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_busy = False
        await asyncio.gather(*self._clerks)

    async def wait_for_responses(self, responses: int) -> None:
        """Wait for this many additional responses. Raises TimeoutError if they stop arriving."""
        first = len(self.history)
        for count in range(first + 1, first + responses + 1):
            async with asyncio.timeout(BACK_S):
                while len(self.history) < count:
                    self._acted.clear()
                    await self._acted.wait()

    async def _work(self, number: int) -> None:
        rng = Random(f"{self._rng.random()}:{number}")
        addresses = self._managers.addresses
        env = client_env(self._managers.admin)
        callers = [
            Caller(rng.sample(addresses, len(addresses)), env, CALL_DEADLINE_S) for _ in range(2)
        ]
        registers = [(node, label) for node in self._managers.names for label in LABELS]
        clerk = RegisterClient(f"c{number}", callers, self.history, rng, registers)
        while self._is_busy:
            await clerk.act()
            self._acted.set()
            await asyncio.sleep(rng.expovariate(1.0 / PAUSE_S))
        await clerk.read_all()
        for caller in callers:
            await caller.close()


async def wait_for_bootstrap(managers: Managers) -> None:
    """Wait until all managers are registered in the store."""
    caller = Caller(managers.addresses, client_env(managers.admin), BACK_S)
    async with asyncio.timeout(BACK_S):
        for name in managers.names:
            while True:
                try:
                    await caller.call("GetNode", GetRequest(ref=name), Node)
                    break
                except ClientError:
                    await asyncio.sleep(PAUSE_S)
    await caller.close()


async def kill_all(managers: Managers, rng: Random) -> None:
    """Kill all managers in quick succession, and restart them."""
    for name in rng.sample(managers.names, len(managers.names)):
        managers.send(name, signal.SIGKILL)
    for name in rng.sample(managers.names, len(managers.names)):
        managers.start(name)


async def stop_some(managers: Managers, rng: Random) -> None:
    """Suspend one or two managers for a few seconds."""
    stopped = rng.sample(managers.names, rng.randint(1, 2))
    for name in stopped:
        managers.send(name, signal.SIGSTOP)
    await asyncio.sleep(rng.uniform(0.5, LONGEST_STOP_S))
    for name in stopped:
        managers.send(name, signal.SIGCONT)


# The duration grows with the rounds. `BACK_S` limits each recovery of the managers.
@pytest.mark.timeout(600 + 20 * ROUNDS)
def test_history_is_linearizable_while_managers_are_killed_and_suspended(tmp_path: Path) -> None:
    seed = time.time_ns()
    rng = Random(seed)

    async def scenario(managers: Managers) -> History:
        await wait_for_bootstrap(managers)
        async with Load(managers, rng) as load:
            for _ in range(ROUNDS):
                for inject_fault in (kill_all, stop_some):
                    await load.wait_for_responses(rng.randint(20, 300))
                    await inject_fault(managers, rng)
            await load.wait_for_responses(50)
        return load.history

    with Managers(tmp_path) as managers:
        operations = asyncio.run(scenario(managers)).operations()
    unknown = sum(operation.outcome is Outcome.UNKNOWN for operation in operations)
    print(f"{ROUNDS} rounds: {len(operations)} operations, {unknown} without a response; {seed=}")
    assert anomaly(operations) is None


# --------------------------------------------------------------------------------------- syncs

# Long enough that no sync can finish before a response by chance.
SYNC_S = 0.25
WRITES = 4


def strace_skip_reason() -> str | None:
    """Return why system calls cannot be traced here, or None if they can."""
    if shutil.which("strace") is None:
        return "strace is not installed"
    result = subprocess.run(["strace", "-D", "-o", "/dev/null", "true"], check=False, timeout=10)
    return None if result.returncode == 0 else "processes cannot be traced on this machine"


def test_write_is_acknowledged_only_after_majority_has_synced(tmp_path: Path) -> None:
    if (reason := strace_skip_reason()) is not None:
        pytest.skip(reason)
    logs = [tmp_path / f"strace{number}" for number in range(3)]
    delay = f"inject=fdatasync:delay_enter={int(SYNC_S * 1e6)}"
    prefixes = [
        ("strace", "-D", "-f", "-ttt", "-e", "trace=fdatasync", "-e", delay, "-o", str(log))
        for log in logs
    ]

    async def writes(managers: Managers) -> list[tuple[float, float]]:
        await wait_for_bootstrap(managers)
        caller = Caller(managers.addresses, client_env(managers.admin), BACK_S)
        times = []
        for number in range(WRITES):
            request = UpdateNodeRequest(
                request_id=f"write{number}", ref="m1", labels_set=(("a", str(number)),)
            )
            called_at = time.time()
            await caller.call("UpdateNode", request, Node)
            times.append((called_at, time.time()))
        await caller.close()
        return times

    with Managers(tmp_path, prefixes=prefixes) as managers:
        times = asyncio.run(writes(managers))
    # The start time of each sync, which takes at least SYNC_S.
    sync_starts = [
        [float(at) for at in re.findall(r"^\d+ +([\d.]+) fdatasync\(", log.read_text(), re.M)]
        for log in logs
    ]
    for called_at, returned_at in times:
        synced = [
            any(called_at <= at <= returned_at - SYNC_S for at in starts) for starts in sync_starts
        ]
        assert sum(synced) >= 2, (called_at, returned_at, sync_starts)
