"""Keeps the node's certificate valid, and runs a manager beside the agent while the node's role
asks for it."""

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
from skep.identity.adapters.renewal import keep_renewed
from skep.rpc.transport import GrpcTransport
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env
from skep.worker.session.actor import NodeRemoved

log = logging.getLogger(__name__)

RENEW = "skep.v1.Identity/Renew"
RENEW_DEADLINE_S = 10.0
FIRST_PAUSE_S, LONGEST_PAUSE_S = 1.0, 60.0


class Membership:
    """`managers` returns the managers' addresses. With `follows_role` the agent starts and stops
    the machine's manager, by `skep.cli.machine.main`."""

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

    def directed(self, directive: NodeDirective) -> None:
        """Apply what the cluster wants of the node."""
        self._serial = directive.authority_serial
        if directive.role is None or not self._follows_role:
            return
        self._role = directive.role
        if self._changing is None or self._changing.done():
            self._changing = self._env.spawn("membership/role", self._change_role())

    async def renew(self, removed: Callable[[NodeRemoved], None]) -> None:
        """Renew the identity while the agent runs. `removed` is called if managers refuse it."""
        try:
            await keep_renewed(self._env, self._credentials, self._renewed, lambda: self._serial)
        except CallError as error:
            removed(NodeRemoved(error.message))

    async def certify_storage(self, public_key: bytes) -> IssuedIdentity:
        """Request a certificate for the key of the node's GlusterFS. Raises CallError."""
        return await self._renewed(public_key)

    async def _renewed(self, storage_key: bytes = b"") -> IssuedIdentity:
        public_key = certificates.public_key(self._credentials.present.key)
        request = codec.encode(RenewRequest(public_key=public_key, storage_key=storage_key))
        transport = self._env.transport
        if self._credentials.note.expires_ns <= self._env.wall():
            transport = GrpcTransport((), self._credentials.for_renewal())
        last = CallError(Code.UNAVAILABLE, "no manager is known")
        for address in self._managers():
            channel = transport.channel(address)
            try:
                answer = await channel.call(RENEW, request, deadline_s=RENEW_DEADLINE_S)
                return codec.decode(IssuedIdentity, answer)
            except CallError as error:
                if REMOVED in error.details:
                    raise
                last = error
            finally:
                await channel.close()
        raise last

    async def _change_role(self) -> None:
        pause_s = FIRST_PAUSE_S
        done: NodeRole | None = None
        while (role := self._role) is not done and role is not None:
            problem = await _set_role(role)
            if not problem:
                done, pause_s = role, FIRST_PAUSE_S
                continue
            log.warning("role=%s not applied yet why=%s", role.value, problem)
            await self._env.clock.sleep(pause_s)
            pause_s = next_delay(pause_s, LONGEST_PAUSE_S)


async def _set_role(role: NodeRole) -> str:
    """Set up and start the machine's manager, or stop and remove it, if necessary. Returns an
    error, or ""."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-P",
        "-m",
        "skep.cli.machine.main",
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
