"""Runs a built-in HTTP or TCP probe once.

The agent only connects to the task. A separate process without privileges reads the response.
"""

from __future__ import annotations

import asyncio
import os
import socket

from skep.domain.base import SECOND_NS
from skep.domain.ingress import PING_PROBE
from skep.domain.spec.probes import ProbeTarget, parse_probe
from skep.domain.spec.service import HealthCheck
from skep.errors import Retryable
from skep.runtime.env import Clock
from skep.worker.engine.adapters.http_prober import HttpProber
from skep.worker.engine.adapters.probe_sockets import (
    ProbedTask,
    is_still_listening,
    open_sockets,
)
from skep.worker.engine.adapters.work import BackgroundWork

# The router's response is a few headers and "OK".
_PING_LIMIT_BYTES = 4096


async def run(
    clock: Clock, work: BackgroundWork, prober: HttpProber, task: ProbedTask, check: HealthCheck
) -> str | None:
    """Run a probe. Return None if it passes in time, and the reason for the failure otherwise.

    Raises:
        Retryable: The probe could not be started. This does not mean that the task is unhealthy.
    """
    target = parse_probe(*check.test)
    timeout_s = check.timeout_ns / SECOND_NS
    try:
        sockets = await _open(work, task, target.port)
    except PermissionError:
        raise Retryable(
            "the agent is not permitted to access the task's network; run it as root with the "
            "current systemd unit (RestrictNamespaces=net), or use a command instead"
        ) from None
    except (OSError, RuntimeError) as error:  # RuntimeError: no thread could be started.
        raise Retryable(str(error)) from None
    deadline = clock.now() + timeout_s
    try:
        address, failure = await clock.within(timeout_s, _try_addresses(sockets, target))
        if address and target.scheme and target != PING_PROBE:
            failure = await prober.get(sockets[address], target, max(deadline - clock.now(), 0.0))
    except TimeoutError:
        return f"timed out after {timeout_s:g} s"
    finally:
        _close(sockets)
    # The task may have closed its socket, and another process may have taken over the port.
    is_shared = address and task.list_pids is not None
    if is_shared and not await work.in_thread(is_still_listening, task, target.port, address):
        return _not_listening(target)
    return failure


async def _open(work: BackgroundWork, task: ProbedTask, port: int) -> dict[str, socket.socket]:
    opening = work.spawn("probe-sockets", work.in_thread(open_sockets, task, port))
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(_abandon)
        raise


def _abandon(opening: asyncio.Task[dict[str, socket.socket]]) -> None:
    if not opening.cancelled() and opening.exception() is None:
        _close(opening.result())


def _close(sockets: dict[str, socket.socket]) -> None:
    for client in sockets.values():
        client.close()


async def _try_addresses(
    sockets: dict[str, socket.socket], target: ProbeTarget
) -> tuple[str, str | None]:
    """Return the first address that accepts a connection, or "", and the failure, if any."""
    failure = _not_listening(target)
    for address, client in sockets.items():
        try:
            if target == PING_PROBE:
                return address, await _ping_router(client, address)
            await asyncio.get_running_loop().sock_connect(client, (address, target.port))
        except OSError as error:
            failure = f"cannot connect to port {target.port}: {os.strerror(error.errno or 0)}"
        else:
            return address, None
    return "", failure


async def _ping_router(client: socket.socket, address: str) -> str | None:
    """Probe the ingress router. Reading its status code is not worth a process on every node."""
    loop = asyncio.get_running_loop()
    await loop.sock_connect(client, (address, PING_PROBE.port))
    await loop.sock_sendall(client, f"GET {PING_PROBE.path} HTTP/1.0\r\n\r\n".encode())
    response = b""
    while len(response) < _PING_LIMIT_BYTES and (
        chunk := await loop.sock_recv(client, _PING_LIMIT_BYTES)
    ):
        response += chunk
    status = response.partition(b" ")[2][:3]
    if not status.isdigit():
        return "the task closed the connection without a valid response"
    return None if 200 <= int(status) < 400 else f"HTTP status {int(status)}"


def _not_listening(target: ProbeTarget) -> str:
    return f"the task is not listening on port {target.port}"
