"""Renews the certificate of a running process before it expires."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from skep.domain.base import SECOND_NS
from skep.domain.identity import IssuedIdentity
from skep.domain.messages.joining import REMOVED
from skep.errors import CallError, Rejected
from skep.identity.adapters.credentials import Credentials, write_identity
from skep.identity.certificates import BACKDATING_S
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# A certificate is renewed between these shares of its life: a thousand nodes that joined together
# are spread out, and one that can't reach its managers has a fifth of the time left.
EARLIEST, LATEST = 0.5, 0.8

LOOK_PERIOD_S = 1.0
# Weeks are left for retries, unless the certificate has expired: then the node can't work.
LONGEST_PAUSE_S = 60.0
LONGEST_PAUSE_EXPIRED_S = 3.0


async def keep_renewed(
    env: Env,
    credentials: Credentials,
    renew: Callable[[], Awaitable[IssuedIdentity]],
    wanted_serial: Callable[[], int],
) -> None:
    """Renew in time, and at once when the authority's serial number has grown. Runs until
    cancelled, or until managers report that the node was removed: then it raises their CallError.
    """
    rng = env.fork_rng("identity")
    share, pause_s = rng.uniform(EARLIEST, LATEST), LOOK_PERIOD_S
    while True:
        note = credentials.note
        if note.authority_serial < wanted_serial() or is_due(
            note.begins_ns, note.expires_ns, share, env.wall()
        ):
            try:
                write_identity(credentials.folder, await renew())
                credentials.refresh()
                share, pause_s = rng.uniform(EARLIEST, LATEST), LOOK_PERIOD_S
                log.info("identity=%s renewed", credentials.identity.uri)
            except (CallError, Rejected, OSError) as error:
                if isinstance(error, CallError) and REMOVED in error.details:
                    raise
                log.warning("identity=%s not renewed why=%s", credentials.identity.uri, error)
                is_expired = note.expires_ns <= env.wall()
                limit_s = LONGEST_PAUSE_EXPIRED_S if is_expired else LONGEST_PAUSE_S
                pause_s = next_delay(pause_s, limit_s)
        await env.clock.sleep(env.until_tick(pause_s) if pause_s == LOOK_PERIOD_S else pause_s)


def is_due(begins_ns: int, expires_ns: int, share: float, wall_ns: int) -> bool:
    """Whether a certificate has been valid for this share of its life."""
    issued_ns = begins_ns + BACKDATING_S * SECOND_NS
    return wall_ns >= issued_ns + share * (expires_ns - issued_ns)
