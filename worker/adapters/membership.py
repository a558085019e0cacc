"""Renews the node's certificate, and runs a local manager if the node has the manager role."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable

from skep.api import codec
from skep.domain.identity import IssuedIdentity
from skep.domain.messages.joining import REMOVED, RenewRequest
from skep.domain.messages.session import NodeDirective
from skep.domain.rows.nodes import NodeRole
from skep.errors import CallError, Code
from skep.identity import certificates
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.renewal import run_renewal_loop
from skep.rpc.transport import GrpcTransport
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env
from skep.worker.session.actor import NodeRemoved

log = logging.getLogger(__name__)

RENEW = "skep.v1.Identity/Renew"
RENEW_DEADLINE_S = 10.0
INITIAL_DELAY_S, MAX_DELAY_S = 1.0, 60.0


class Membership:
    """The node's certificate and role in the cluster.

    `managers` returns the managers' addresses. If `follows_role` is set, the agent starts and stops
    the local manager when the node's role changes.
    """

    def __init__(
        self,
        env: Env,
        credentials: Credentials,
        managers: Callable[[], tuple[str, ...]],
        *,
        follows_role: bool,
    ) -> None:
        self._env = env
        self._credentials = credentials
        self._managers = managers
        self._follows_role = follows_role
        self._serial = 0
        self._role: NodeRole | None = None
        self._changing: asyncio.Task[None] | None = None

    def apply_directive(self, directive: NodeDirective) -> None:
        """Apply the leader's directive for this node."""
        self._serial = directive.authority_serial
        if directive.role is None or not self._follows_role:
            return
        self._role = directive.role
        if self._changing is None or self._changing.done():
            self._changing = self._env.spawn("membership/role", self._change_role())

    async def renew(self, on_removed: Callable[[NodeRemoved], None]) -> None:
        """Renew the node's certificate periodically.

        Calls `on_removed` if the managers reject the node.
        """
        try:
            await run_renewal_loop(
                self._env, self._credentials, self._request_certificate, lambda: self._serial
            )
        except CallError as error:
            on_removed(NodeRemoved(error.message))

    async def certify_storage(self, public_key: bytes) -> IssuedIdentity:
        """Request a certificate for the node's GlusterFS key. Raises CallError on failure."""
        return await self._request_certificate(public_key)

    async def _request_certificate(self, storage_key: bytes = b"") -> IssuedIdentity:
        public_key = certificates.public_key(self._credentials.tls_material.key)
        request = codec.encode(RenewRequest(public_key=public_key, storage_key=storage_key))
        transport = self._env.transport
        if self._credentials.metadata.expires_at_ns <= self._env.wall():
            transport = GrpcTransport((), self._credentials.for_renewal())
        last_error = CallError(Code.UNAVAILABLE, "no known managers")
        for address in self._managers():
            channel = transport.channel(address)
            try:
                response = await channel.call(RENEW, request, deadline_s=RENEW_DEADLINE_S)
                return codec.decode(IssuedIdentity, response)
            except CallError as error:
                if REMOVED in error.details:
                    raise
                last_error = error
            finally:
                await channel.close()
        raise last_error

    async def _change_role(self) -> None:
        delay_s = INITIAL_DELAY_S
        applied: NodeRole | None = None
        while (role := self._role) is not applied and role is not None:
            problem = await _set_role(role)
            if not problem:
                applied, delay_s = role, INITIAL_DELAY_S
                continue
            log.warning("role=%s not applied yet why=%s", role.value, problem)
            await self._env.clock.sleep(delay_s)
            delay_s = next_delay(delay_s, MAX_DELAY_S)


async def _set_role(role: NodeRole) -> str:
    """Set up and start the local manager, or stop and remove it, as `role` requires.

    Returns an error message, or "" on success.
    """
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-P",
        "-m",
        "skep.worker.role",
        role.value,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    _, errors = await process.communicate()
    if process.returncode == 0:
        return ""
    lines = errors.decode(errors="replace").strip().splitlines()
    return lines[-1] if lines else f"exit code {process.returncode}"
