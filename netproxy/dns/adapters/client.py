"""netproxy's side of DNS: finds or starts the DNS process, and keeps its names up to date.

`apply` is given everything that is wanted, and the process is sent only the difference to what it
has. A process that was found or restarted is sent everything once. It leaves alone what is right
already, open sockets and known names.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
from collections.abc import Iterable
from pathlib import Path

from skep.errors import Rejected, Retryable
from skep.netproxy.dns.adapters.connection import DnsConnection, Silent, kill_unreachable
from skep.netproxy.dns.core import protocol
from skep.netproxy.dns.core.protocol import (
    Applied,
    GetStatus,
    Listen,
    ScopeError,
    SetNetworks,
    SetScopes,
    Status,
)
from skep.netproxy.dns.core.zones import NetworkZone, check
from skep.netproxy.ipc.adapters.client import SOCKET_PATH_LIMIT_BYTES
from skep.runtime import quarantine
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env

log = logging.getLogger(__name__)

MODULE = "skep.netproxy.dns.main"
LOG_FILE = "dns.log"
IN_USE = 3  # its exit status while another process, perhaps an ending one, holds the folder
# A start takes 0.2 s on an idle machine.
START_DEADLINE_S = 20.0
END_DEADLINE_S = 5.0
START_PAUSE_S = 0.05
# An ending process removes its socket some ms before it ends. One whose socket was deleted goes on.
UNREACHABLE_S = 1.0
# Sockets that could not be bound, as the address is missing or taken, are retried this often.
RETRY_S = 1.0
FIRST_BACKOFF_S = 0.1
LONGEST_BACKOFF_S = 5.0


class DnsClient:
    """The DNS process of one node, whose control socket is at `path`. Its folder (lock, log) is
    `state_dir`, by default beside the socket. A process that is found continues as it is until the
    first `apply`."""

    def __init__(
        self,
        env: Env,
        path: Path,
        *,
        state_dir: Path | None = None,
        resolv_conf: Path = Path("/etc/resolv.conf"),
    ) -> None:
        """Raises Rejected."""
        if len(str(path.absolute()).encode()) > SOCKET_PATH_LIMIT_BYTES:
            raise Rejected(f"{path}: a socket's path has at most {SOCKET_PATH_LIMIT_BYTES} bytes")
        self._env = env
        self._path = path.absolute()
        self._state_dir = (state_dir or path.parent / "dns").absolute()
        self._resolv_conf = resolv_conf.absolute()
        self._connection: DnsConnection | None = None
        self._lock = asyncio.Lock()
        self._keeper: asyncio.Task[None] | None = None
        self._version = 0
        self._zones: dict[str, NetworkZone] | None = None  # None before the first `apply`
        self._scopes: dict[str, Listen] = {}
        # What the process has; None if that isn't known.
        self._sent_zones: dict[str, NetworkZone] | None = None
        self._sent_scopes: dict[str, Listen] = {}
        self.errors: tuple[ScopeError, ...] = ()

    async def start(self) -> None:
        """Find or start the process, and keep it running. Raises Retryable."""
        async with self._lock:
            await self._connected()
        if self._keeper is None:
            self._keeper = self._env.spawn("dns keeper", self._keep())

    async def apply(
        self, zones: Iterable[NetworkZone], scopes: Iterable[Listen]
    ) -> tuple[ScopeError, ...]:
        """Answer exactly these names; returns the scopes that failed, which are retried.

        Raises Rejected for invalid names, and then changes nothing; Retryable if the process can't
        be reached, and then applies them as soon as it can.
        """
        zones, scopes = tuple(zones), tuple(scopes)
        if self._keeper is None:
            if not scopes:
                return ()  # A node without networks needs no DNS process.
            await self.start()
        wanted_zones = {zone.network_id: zone for zone in zones}
        wanted_scopes = {listen.scope.scope_id: listen for listen in scopes}
        if len(wanted_zones) != len(zones) or len(wanted_scopes) != len(scopes):
            raise Rejected("two networks, or two scopes, have one id")
        try:
            for zone in zones:
                checked = (self._zones or {}).get(zone.network_id)
                if checked is not zone:
                    check(zone, checked)
        except ValueError as error:
            raise Rejected(str(error)) from None
        self._zones, self._scopes = wanted_zones, wanted_scopes
        self._version += 1
        await self._send_changes()
        return self.errors

    async def status(self) -> Status:
        """The status of the DNS process. Raises Retryable."""
        async with self._lock:
            return await (await self._connected()).ask(GetStatus(), Status)

    async def close(self, *, leave: bool = True) -> None:
        """Disconnect, and unless `leave` end the process. Raises Retryable."""
        if self._keeper is not None:
            self._keeper.cancel()
            await asyncio.wait((self._keeper,))
            self._keeper = None
        connection, self._connection = self._connection, None
        if connection is not None and leave:
            connection.close()
        elif connection is not None:
            await connection.end_process(END_DEADLINE_S)

    async def end(self) -> bool:
        """End the process if it runs; returns whether it did. Raises Retryable."""
        async with self._lock:
            connection = await self._find()
            if connection is None:
                return False
            await connection.end_process(END_DEADLINE_S)
            return True

    async def _send_changes(self) -> None:
        async with self._lock:
            connection = await self._connected()
            zones, scopes, version = self._zones, self._scopes, self._version
            if zones is None:
                return
            sent_zones, sent_scopes = self._sent_zones, self._sent_scopes
            is_whole = sent_zones is None
            self._sent_zones, self._sent_scopes = None, {}
            changed, removed = protocol.network_changes(sent_zones or {}, zones)
            if is_whole or changed or removed:
                request = SetNetworks(
                    version=version, changed=changed, removed=removed, is_whole=is_whole
                )
                await connection.ask(request, Applied)
            listen, unlisten = protocol.scope_changes(sent_scopes, scopes)
            if is_whole or listen or unlisten:
                wanted = SetScopes(listen=listen, unlisten=unlisten, is_whole=is_whole)
                self._note_errors((await connection.ask(wanted, Applied)).errors)
            self._note_errors(tuple(each for each in self.errors if each.scope_id in scopes))
            self._sent_zones = zones
            # Failed ones are sent again with the next changes.
            failed = {error.scope_id for error in self.errors}
            self._sent_scopes = {key: at for key, at in scopes.items() if key not in failed}

    def _note_errors(self, errors: tuple[ScopeError, ...]) -> None:
        if errors != self.errors:
            for error in errors:
                log.warning("scope=%s dns=failed why=%r", error.scope_id, error.why)
        self.errors = errors

    async def _keep(self) -> None:
        """Send changes again if the process is gone, or could not open a socket."""
        backoff_s = FIRST_BACKOFF_S
        while True:
            if (connection := self._connection) is not None:
                with contextlib.suppress(TimeoutError):
                    await self._env.clock.within(RETRY_S, connection.lost.wait())
                if not connection.lost.is_set() and not self.errors:
                    continue
            try:
                await self._send_changes()
                backoff_s = FIRST_BACKOFF_S
            except Retryable as error:
                log.warning("dns=%s state=unreachable why=%r", self._path, str(error))
                await self._env.clock.sleep(backoff_s)
                backoff_s = next_delay(backoff_s, LONGEST_BACKOFF_S)

    async def _connected(self) -> DnsConnection:
        """A connection to a process of our format. Raises Retryable."""
        if self._connection is not None and not self._connection.lost.is_set():
            return self._connection
        self._connection = None
        self._sent_zones, self._sent_scopes = None, {}
        began = self._env.now()
        while (connection := await self._find()) is None:
            if self._env.now() > began + START_DEADLINE_S:
                raise Retryable(f"{self._state_dir} is held by a process that can't be reached")
            if not await self._started():
                if self._env.now() > began + UNREACHABLE_S:
                    kill_unreachable(MODULE, self._path)
                await self._env.clock.sleep(START_PAUSE_S)
        self._connection = connection
        return connection

    async def _find(self) -> DnsConnection | None:
        """A connection to a running process of our format. Raises Retryable."""
        try:
            connection = await DnsConnection.open(self._env, self._path)
        except OSError:
            return None
        try:
            welcome = await connection.hello()
        except Silent as error:
            log.warning("dns=%s pid=%d state=killed why=%r", self._path, connection.pid, str(error))
            connection.kill_process()
            return None
        except Retryable:
            connection.close()
            return None
        if welcome.format == protocol.FORMAT:
            log.info("dns=%s pid=%d state=found", self._path, welcome.pid)
            return connection
        log.info("dns=%s pid=%d state=ending format=%d", self._path, welcome.pid, welcome.format)
        await connection.end_process(END_DEADLINE_S)
        return None

    async def _started(self) -> bool:
        """Start the process; False if another one holds the folder. Raises Retryable."""
        for path in (self._path, self._state_dir / LOG_FILE):
            quarantine.make_way(path)
        process = await asyncio.create_subprocess_exec(
            # -P: don't import from a folder "skep" in the working directory.
            *(sys.executable, "-P", "-m", MODULE, "--detach"),
            *("--control", str(self._path), "--state-dir", str(self._state_dir)),
            *("--resolv-conf", str(self._resolv_conf)),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
        )
        try:
            _, stderr = await self._env.clock.within(START_DEADLINE_S, process.communicate())
        except TimeoutError:
            raise Retryable(f"the DNS process did not start in {START_DEADLINE_S:g} s") from None
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        if process.returncode == IN_USE:
            return False
        if process.returncode != 0:
            raise Retryable(f"the DNS process did not start: {stderr.decode(errors='replace')}")
        return True
