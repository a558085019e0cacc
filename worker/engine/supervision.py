"""Decides when a container has exited, and how it is stopped.

A container engine is a daemon that can be stopped or suspended, and that can lose track of running
containers. Only the kernel therefore decides whether a container runs. The engine adds the details
of an exit if it can do so quickly.
"""

from __future__ import annotations

import contextlib
from typing import Protocol

from skep.domain.base import replace
from skep.errors import Retryable
from skep.runtime.env import Clock
from skep.worker.engine.protocol import Exit

# An exited task receives traffic until its exit is reported, which must take less than a second.
PING_DEADLINE_S = 0.5
# For an engine that responds. It unmounts the container and flushes its logs first.
REPORT_DEADLINE_S = 3.0


class Processes(Protocol):
    """A started container, as the kernel knows it. No method uses the engine."""

    async def wait(self) -> int | None:
        """Wait until no process is left, and return the exit code if the kernel provides it."""

    def signal(self, number: int) -> None:
        """Signal the main process, or kill all processes. Raises PermissionError without root."""


class Container(Protocol):
    """A started container, as its engine knows it."""

    @property
    def has_custom_runtime(self) -> bool:
        """Whether the application may run in a sandbox, which only the engine can signal."""

    async def is_responding(self, deadline_s: float) -> bool:
        """Return whether the engine responds in time."""

    async def wait(self) -> Exit:
        """Wait until the engine reports an exit or no longer lists the container.

        The wait continues while the engine is unavailable.
        """

    def describe_exit(self, exit_code: int | None) -> Exit:
        """Return what is known about an exit that the engine has not reported."""

    async def signal(self, number: int) -> None:
        """Have the engine signal the main process. Raises Rejected or Retryable on failure."""


async def wait_for_exit(clock: Clock, processes: Processes | None, container: Container) -> Exit:
    """Wait until a container has no processes, and return its exit status.

    `processes` is None if they are not visible to the agent, as with a remote engine. If the result
    `is_provisional`, `Container.wait` eventually returns the final one.
    """
    if processes is None:
        return await container.wait()
    exit_code = await processes.wait()
    if not await container.is_responding(PING_DEADLINE_S):
        return replace(container.describe_exit(exit_code), is_engine_silent=True)
    with contextlib.suppress(TimeoutError):
        return await clock.within(REPORT_DEADLINE_S, container.wait())
    return container.describe_exit(exit_code)


async def send_signal(
    clock: Clock, processes: Processes | None, container: Container, number: int
) -> None:
    """Signal a container, using its engine only if necessary. Raises Rejected or Retryable."""
    if processes is not None and container.has_custom_runtime:
        with contextlib.suppress(Retryable, TimeoutError):
            return await clock.within(REPORT_DEADLINE_S, container.signal(number))
    if processes is not None:
        with contextlib.suppress(PermissionError):
            return processes.signal(number)
    return await container.signal(number)
