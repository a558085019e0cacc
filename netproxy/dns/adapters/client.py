"""Client for the DNS process, which starts or adopts it and keeps its records in sync.

`apply` takes the full desired state and sends only the changes. An adopted or restarted process
receives the full state once, and keeps any sockets and records that are already correct.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
from collections.abc import Iterable
from pathlib import Path

from skep.domain.base import replace
from skep.errors import Rejected, Retryable
from skep.netproxy.dns.adapters.connection import DnsConnection, Unresponsive, kill_unreachable
from skep.netproxy.dns.adapters.sockets import identify_namespaces, open_scopes
from skep.netproxy.dns.core import protocol
from skep.netproxy.dns.core.protocol import (
    Applied,
    Confinement,
    GetStatus,
    Listen,
    ScopeError,
    SetNetworks,
    SetScopes,
    Status,
)
from skep.netproxy.dns.core.resolv import find_routable_resolvers
from skep.netproxy.dns.core.zones import NetworkZone, validate_zone
from skep.netproxy.ipc.adapters.client import SOCKET_PATH_LIMIT_BYTES
from skep.runtime import quarantine
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env

log = logging.getLogger(__name__)

MODULE = "skep.netproxy.dns.main"
LOG_FILE = "dns.log"
SYSTEMD_RESOLV_CONF = Path("/run/systemd/resolve/resolv.conf")
IN_USE = 3  # Exit status when another process, possibly exiting, holds the state directory.
# Startup takes 0.2 s on an idle machine.
START_DEADLINE_S = 20.0
END_DEADLINE_S = 5.0
START_PAUSE_S = 0.05
# An exiting process closes its socket a few milliseconds before it exits. If something deleted the
# socket, the process keeps running.
UNREACHABLE_S = 1.0
# Retry interval for sockets that could not be bound because the address is missing or in use.
RETRY_S = 1.0
# How often an idle process must respond, so that it is replaced if it hangs.
PING_S = 10.0
FIRST_BACKOFF_S = 0.1
LONGEST_BACKOFF_S = 5.0


class DnsClient:
    """Client for the node's DNS process, using the control socket at `path`.

    The process keeps its lock and log in `state_dir`, by default next to the socket. A process that
    is already running is left unchanged until the first `apply`.
    """

    def __init__(
        self,
        env: Env,
        path: Path,
        *,
        state_dir: Path | None = None,
        resolv_conf: Path = Path("/etc/resolv.conf"),
    ) -> None:
        """Initialize the client without connecting.

        Raises:
            Rejected: The socket path is too long.
        """
        if len(str(path.absolute()).encode()) > SOCKET_PATH_LIMIT_BYTES:
            raise Rejected(
                f"socket path {path} is too long: must be at most {SOCKET_PATH_LIMIT_BYTES} bytes"
            )
        self._env = env
        self._path = path.absolute()
        self._state_dir = (state_dir or path.parent / "dns").absolute()
        self._resolv_conf = resolv_conf.absolute()
        self._connection: DnsConnection | None = None
        self._lock = asyncio.Lock()
        self._sync_task: asyncio.Task[None] | None = None
        self._version = 0
        self._zones: dict[str, NetworkZone] | None = None  # None before the first `apply`
        self._scopes: dict[str, Listen] = {}
        # The state last applied to the DNS process, or None if unknown.
        self._sent_zones: dict[str, NetworkZone] | None = None
        self._sent_scopes: dict[str, Listen] = {}
        self.errors: tuple[ScopeError, ...] = ()

    async def start(self) -> None:
        """Find or start the DNS process, and keep it running.

        Raises:
            Retryable: The process could not be started or reached.
        """
        async with self._lock:
            await self._ensure_connected()
        if self._sync_task is None:
            self._sync_task = self._env.spawn("dns keeper", self._sync_loop())

    async def apply(
        self, zones: Iterable[NetworkZone], scopes: Iterable[Listen]
    ) -> tuple[ScopeError, ...]:
        """Replace the zones and scopes that the DNS process serves.

        Returns:
            The scopes that failed to open. They are retried in the background.

        Raises:
            Rejected: A name is invalid or an ID is duplicated. Nothing is changed.
            Retryable: The process is unreachable. The state is applied once it is reachable again.
        """
        zones, scopes = tuple(zones), tuple(scopes)
        if self._sync_task is None:
            if not scopes:
                return ()  # A node without networks needs no DNS process.
            await self.start()
        desired_zones = {zone.network_id: zone for zone in zones}
        desired_scopes = {listen.scope.scope_id: listen for listen in scopes}
        if len(desired_zones) != len(zones) or len(desired_scopes) != len(scopes):
            raise Rejected("duplicate network ID or scope ID")
        try:
            for zone in zones:
                validated = (self._zones or {}).get(zone.network_id)
                if validated is not zone:
                    validate_zone(zone, validated)
        except ValueError as error:
            raise Rejected(str(error)) from None
        self._zones, self._scopes = desired_zones, desired_scopes
        self._version += 1
        await self._send_changes()
        return self.errors

    async def status(self) -> Status:
        """Return the status of the DNS process.

        Raises:
            Retryable: The process is unreachable.
        """
        async with self._lock:
            return await (await self._ensure_connected()).call(GetStatus(), Status)

    def warnings(self) -> tuple[str, ...]:
        """Return a warning if tasks cannot resolve external names with the node's resolvers."""
        scopes = self._with_node_resolvers(self._scopes).values()
        return tuple(
            f"task {listen.scope.scope_id} and its dependents cannot resolve external names: "
            f"their queries must pass its firewall, and {self._resolv_conf} lists no IPv4 name "
            "server outside this machine; set 'dns' on its service"
            for listen in scopes
            if listen.confinement is Confinement.REQUIRED
            and listen.needs_node_resolvers
            and not listen.node_resolvers
        )

    async def close(self, *, leave: bool = True) -> None:
        """Disconnect from the DNS process, and also stop it unless `leave` is set.

        Raises:
            Retryable: The process did not exit.
        """
        if self._sync_task is not None:
            self._sync_task.cancel()
            await asyncio.wait((self._sync_task,))
            self._sync_task = None
        connection, self._connection = self._connection, None
        if connection is not None and leave:
            connection.close()
        elif connection is not None:
            await self._stop(connection)

    async def stop_process(self) -> bool:
        """Stop the DNS process, and return whether it was running.

        Raises:
            Retryable: The process did not exit.
        """
        async with self._lock:
            connection = await self._find()
            if connection is None:
                return False
            await self._stop(connection)
            return True

    async def _stop(self, connection: DnsConnection) -> None:
        await connection.stop_process(END_DEADLINE_S)
        # The process has no access to the directory.
        self._path.unlink(missing_ok=True)

    async def _send_changes(self) -> None:
        async with self._lock:
            connection = await self._ensure_connected()
            zones, version = self._zones, self._version
            scopes = self._with_node_resolvers(self._scopes)
            if zones is None:
                return
            sent_zones, sent_scopes = self._sent_zones, self._sent_scopes
            is_complete = sent_zones is None
            self._sent_zones, self._sent_scopes = None, {}
            changed, removed = protocol.network_changes(sent_zones or {}, zones)
            if is_complete or changed or removed:
                request = SetNetworks(
                    version=version, changed=changed, removed=removed, is_complete=is_complete
                )
                await connection.call(request, Applied)
            listen, unlisten = protocol.scope_changes(sent_scopes, scopes)
            if is_complete or listen or unlisten:
                change = SetScopes(
                    listen=listen,
                    unlisten=unlisten,
                    is_complete=is_complete,
                    namespaces=identify_namespaces(listen),
                )
                self._record_errors(await _set_scopes(connection, change))
            self._record_errors(tuple(error for error in self.errors if error.scope_id in scopes))
            self._sent_zones = zones
            # Failed scopes are resent with the next update.
            failed = {error.scope_id for error in self.errors}
            self._sent_scopes = {key: at for key, at in scopes.items() if key not in failed}

    def _with_node_resolvers(self, scopes: dict[str, Listen]) -> dict[str, Listen]:
        """Return the scopes, with the node's current resolvers in those that need them."""
        confined = {key: listen for key, listen in scopes.items() if listen.needs_node_resolvers}
        if not confined:
            return scopes
        resolvers = find_routable_resolvers(_read(self._resolv_conf), _read(SYSTEMD_RESOLV_CONF))
        return scopes | {
            key: replace(listen, node_resolvers=resolvers) for key, listen in confined.items()
        }

    def _record_errors(self, errors: tuple[ScopeError, ...]) -> None:
        if errors != self.errors:
            for error in errors:
                log.warning("scope=%s dns=failed why=%r", error.scope_id, error.reason)
        self.errors = errors

    async def _sync_loop(self) -> None:
        """Resend the state after the process or a socket fails, or the node's resolvers change."""
        backoff_s, ping_at = FIRST_BACKOFF_S, self._env.now() + PING_S
        while True:
            if (connection := self._connection) is not None:
                with contextlib.suppress(TimeoutError):
                    await self._env.clock.within(RETRY_S, connection.lost.wait())
                is_current = not self.errors
                if self._env.now() >= ping_at:
                    with contextlib.suppress(Retryable):  # A failure closes the connection.
                        await connection.call(SetScopes(), Applied)
                    ping_at = self._env.now() + PING_S
                    is_current &= self._with_node_resolvers(self._scopes) == self._sent_scopes
                if is_current and not connection.lost.is_set():
                    continue
            try:
                await self._send_changes()
                backoff_s = FIRST_BACKOFF_S
            except Retryable as error:
                log.warning("dns=%s state=unreachable why=%r", self._path, str(error))
                await self._env.clock.sleep(backoff_s)
                backoff_s = next_delay(backoff_s, LONGEST_BACKOFF_S)

    async def _ensure_connected(self) -> DnsConnection:
        """Return a connection to a compatible DNS process, starting one if necessary."""
        if self._connection is not None and not self._connection.lost.is_set():
            return self._connection
        self._connection = None
        self._sent_zones, self._sent_scopes = None, {}
        started_at = self._env.now()
        while (connection := await self._find()) is None:
            if self._env.now() > started_at + START_DEADLINE_S:
                raise Retryable(f"{self._state_dir} is locked by an unreachable process")
            if not await self._start_process():
                if self._env.now() > started_at + UNREACHABLE_S:
                    kill_unreachable(MODULE, self._path)
                await self._env.clock.sleep(START_PAUSE_S)
        self._connection = connection
        return connection

    async def _find(self) -> DnsConnection | None:
        """Connect to a running DNS process with the same protocol version, if there is one."""
        try:
            connection = await DnsConnection.open(self._env, self._path)
        except OSError:
            return None
        try:
            welcome = await connection.hello()
        except Unresponsive as error:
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
        await connection.stop_process(END_DEADLINE_S)
        return None

    async def _start_process(self) -> bool:
        """Start the DNS process. Return False if the state directory is already locked."""
        for path in (self._path, self._state_dir / LOG_FILE):
            quarantine.quarantine_if_directory(path)
        process = await asyncio.create_subprocess_exec(
            # -P prevents importing from a "skep" directory in the working directory.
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
            raise Retryable(
                f"the DNS process did not start within {START_DEADLINE_S:g} s"
            ) from None
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        if process.returncode == IN_USE:
            return False
        if process.returncode != 0:
            raise Retryable(f"failed to start the DNS process: {stderr.decode(errors='replace')}")
        return True


async def _set_scopes(connection: DnsConnection, request: SetScopes) -> tuple[ScopeError, ...]:
    """Send a request and the sockets that its scopes need. Return the scopes that failed."""
    errors: list[ScopeError] = []
    unbound = (await connection.call(request, Applied)).unbound
    with contextlib.closing(open_scopes(request.listen, unbound, errors)) as additions:
        for addition, sockets in additions:
            await connection.call(addition, Applied, sockets)
    return tuple(errors)


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
