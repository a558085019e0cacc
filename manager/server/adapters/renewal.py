"""Renewal of a manager's own certificate."""

from __future__ import annotations

import logging

from skep.api import codec
from skep.domain.base import replace
from skep.domain.identity import IssuedIdentity
from skep.domain.messages.joining import RenewRequest
from skep.domain.rows.authority import Authority
from skep.errors import CallError, Rejected
from skep.identity import authority as authorities
from skep.identity import certificates
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.renewal import run_renewal_loop
from skep.manager.api.control.identity import SERVICE
from skep.manager.database.store.store import Store
from skep.runtime.env import Env

log = logging.getLogger(__name__)

RENEW_DEADLINE_S = 10.0


async def run_certificate_renewal(
    env: Env, store: Store, credentials: Credentials, control_address: str
) -> None:
    """Renew the manager's certificate before it expires, using the same RPC as other nodes.

    An expired certificate is instead reissued from the local copy of the database, because there is
    no leader to call after all managers have been down for a long time. Raft accepts expired
    certificates, so the database is still available.
    """
    cluster_id = credentials.identity.cluster_id
    channel = env.transport.channel(control_address)

    async def renew() -> IssuedIdentity:
        public_key = certificates.public_key(credentials.tls_material.key)
        if credentials.metadata.expires_at_ns > env.wall():
            request = codec.encode(RenewRequest(public_key=public_key))
            response = await channel.call(f"{SERVICE}/Renew", request, deadline_s=RENEW_DEADLINE_S)
            return codec.decode(IssuedIdentity, response)
        authority = store.tables.get(Authority, cluster_id)
        if authority is None:
            raise Rejected("the certificate has expired and the database is not available yet")
        issued = authorities.issue(authority, public_key, credentials.identity, env.wall())
        return replace(issued, authority_serial=0)

    def serial() -> int:
        authority = store.tables.get(Authority, cluster_id)
        return 0 if authority is None else authority.serial

    try:
        await run_renewal_loop(env, credentials, renew, serial)
    except CallError as error:
        # Raft receives the same rejection and terminates the process.
        log.warning("identity=%s renewal abandoned why=%s", credentials.identity.uri, error)
