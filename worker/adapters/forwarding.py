"""Connects to a TCP port from inside a task's network namespace, for `skep port-forward`."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import socket
import struct
import sys
from collections.abc import Sequence
from pathlib import Path

from skep.domain.messages.execution import ExecOutput, TerminalSize
from skep.domain.messages.session import Assignment
from skep.domain.principal import Principal
from skep.errors import PortClosed, Rejected
from skep.runtime.env import Env
from skep.worker.adapters.namespace_socket import create_socket_in
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.process.core.launch import Tools

READ_BYTES = 256 * 1024
CONNECT_DEADLINE_S = 5.0
# An idle connection sends empty outputs, because only a failed send reveals that the client is gone
# while the task is not reading.
HEARTBEAT_S = 10.0
LOOPBACK = ("127.0.0.1", "::1")
# The value of SO_LINGER with which closing a socket resets the connection.
LINGER_RESET = struct.pack("ii", 1, 0)
# The state of a listening socket in /proc/net/tcp.
_LISTEN = "0A"


async def connect(  # noqa: PLR0913
    env: Env,
    work: BackgroundWork,
    assignment: Assignment,
    pid: int,
    port: int,
    *,
    tools: Tools,
    principal: Principal,
) -> TaskConnection:
    """Connect to a port of the task whose main process is `pid`.

    The task's loopback addresses are tried first, and then its other addresses. If the task shares
    the node's network, a deployer may only reach a socket that is bound to the task's
    dedicated address, since everything else may belong to the node.

    Raises:
        Rejected: Nothing accepts the connection, or the caller may not reach the port.
    """
    task, failure = assignment.task, ""
    try:
        namespace = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise Rejected(f"cannot access the network of {task.name}: {error.strerror}") from None
    try:
        is_own = os.path.samestat(os.fstat(namespace), os.stat("/proc/self/ns/net"))
        if is_own or assignment.spec.task.run.container.network_mode == "host":
            addresses = await work.in_thread(_shared_addresses, assignment, port, principal)
        else:
            addresses = (*LOOPBACK, *(attachment.address for attachment in task.attachments))
        for address in addresses:
            try:
                entered = None if is_own else namespace
                return TaskConnection(env, await _open(env, work, tools, entered, (address, port)))
            except PermissionError as error:
                failure = f"the node's agent cannot enter its network: {error.strerror}"
            except TimeoutError:
                failure = "connection timed out"
            except OSError:
                continue
    finally:
        os.close(namespace)
    subject = f"cannot connect to port {port} of {task.name}"
    raise (
        Rejected(f"{subject}: {failure}")
        if failure
        else PortClosed(f"{subject}: connection refused")
    )


def _shared_addresses(assignment: Assignment, port: int, principal: Principal) -> Sequence[str]:
    """Return the addresses to try for a task that shares the node's network."""
    task = assignment.task
    if task.address and _is_bound_to(task.address, port):
        return (task.address,)
    if not principal.is_admin:
        raise Rejected(
            f"{task.name} shares its node's network and does not listen on port {port} of its "
            "dedicated address; only admins may forward to the node's ports"
        )
    return LOOPBACK


def _is_bound_to(address: str, port: int) -> bool:
    """Return whether a socket listens on exactly this IPv4 address and port; see proc_net(5)."""
    number = int.from_bytes(ipaddress.ip_address(address).packed, sys.byteorder)
    with Path("/proc/self/net/tcp").open() as table:
        rows = (line.split() for line in table)
        return any((row[1], row[3]) == (f"{number:08X}:{port:04X}", _LISTEN) for row in rows)


async def _open(
    env: Env, work: BackgroundWork, tools: Tools, namespace: int | None, address: tuple[str, int]
) -> socket.socket:
    family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
    if namespace is None:
        connection = socket.socket(family)
    else:
        # The thread may outlive a canceled caller, so it gets a separate descriptor.
        owned = os.fdopen(os.dup(namespace), "rb", buffering=0)
        connection = await work.in_thread(create_socket_in, tools, owned, family)
    try:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connecting = asyncio.get_running_loop().sock_connect(connection, address)
        await env.clock.within(CONNECT_DEADLINE_S, connecting)
    except BaseException:
        connection.close()
        raise
    return connection


class TaskConnection:
    """An `Execution` that relays a TCP connection. Each direction can be closed separately."""

    def __init__(self, env: Env, connection: socket.socket) -> None:
        self._env = env
        self._socket = connection
        self._loop = asyncio.get_running_loop()
        self._input_ended = asyncio.Event()
        self._is_confirmed = False
        self._is_output_ended = False
        self._problem = ""

    async def send(self, data: bytes) -> None:
        try:
            await self._loop.sock_sendall(self._socket, data)
        except OSError as error:
            self._problem = f"the task closed the connection: {error.strerror}"
            self._input_ended.set()

    async def end_input(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)
        self._input_ended.set()

    async def resize(self, size: TerminalSize) -> None:
        """Do nothing, because there is no terminal."""

    async def receive(self) -> ExecOutput:
        if not self._is_confirmed:
            # Tell the client that the connection is established.
            self._is_confirmed = True
            return ExecOutput()
        try:
            if self._is_output_ended:
                await self._env.clock.within(HEARTBEAT_S, self._input_ended.wait())
                return (
                    ExecOutput(problem=self._problem) if self._problem else ExecOutput(exit_code=0)
                )
            data = await self._read()
        except TimeoutError:
            return ExecOutput()
        except OSError as error:
            return ExecOutput(problem=f"the task closed the connection: {error.strerror}")
        self._is_output_ended = not data
        return ExecOutput(data=data, is_end=not data)

    async def _read(self) -> bytes:
        """Read available data. Raises TimeoutError, without losing any, if the task is idle."""
        while True:
            with contextlib.suppress(BlockingIOError):
                return self._socket.recv(READ_BYTES)
            readable = asyncio.Event()
            self._loop.add_reader(self._socket.fileno(), readable.set)
            try:
                await self._env.clock.within(HEARTBEAT_S, readable.wait())
            finally:
                self._loop.remove_reader(self._socket.fileno())

    async def close(self) -> None:
        if not self._input_ended.is_set():
            # Send a reset, so that the task does not mistake truncated input for complete input.
            with contextlib.suppress(OSError):
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)
        self._socket.close()
