"""Checks whether a machine's `init`, `join` or `promote` is accepted."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from tests.topologies.lab.machine import SupervisedMachine

REFUSED = 5
STATE = (
    "ls -dR /etc/skep /var/lib/skep* /run/skep* /var/lib/units/* 2>/dev/null || true; "
    "cat /etc/passwd /proc/sys/net/ipv4/ip_forward; nft list tables; ip -br link"
)


def check_rejected(machine: SupervisedMachine, *words: str, saying: str) -> str:
    """Check that a command is rejected without changing the machine, and return its message."""
    before = machine.shell(STATE)
    result = machine.run(*words)
    assert (result.returncode, saying in result.stderr) == (REFUSED, True), result.stderr
    assert machine.shell(STATE) == before
    return result.stderr


def check_succeeds(machine: SupervisedMachine, *words: str) -> str:
    """Run a command that must succeed, and return its warnings."""
    result = machine.run(*words)
    assert result.returncode == 0, result.stderr
    return result.stderr


def join_words(
    manager: SupervisedMachine, role: str = "worker", address: str = ""
) -> tuple[str, ...]:
    return ("join", manager.skep("join-token", role, "-q").strip(), address or manager.address)


@contextlib.contextmanager
def dropping(machine: SupervisedMachine, match: str, hook: str = "input") -> Iterator[None]:
    machine.drop(match, hook)
    yield
    machine.heal()
