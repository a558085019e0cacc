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

# A certificate is renewed at a random point between these fractions of its lifetime. This spreads
# out the renewals of nodes that joined together, and leaves 20% of the lifetime for retries if no
# manager is reachable.
MIN_RENEWAL_FRACTION, MAX_RENEWAL_FRACTION = 0.5, 0.8

POLL_INTERVAL_S = 1.0
# There are normally weeks left for retries. Once the certificate has expired, the node is unusable,
# so it retries faster.
MAX_BACKOFF_S = 60.0
MAX_BACKOFF_EXPIRED_S = 3.0


async def run_renewal_loop(
    env: Env,
    credentials: Credentials,
    renew: Callable[[], Awaitable[IssuedIdentity]],
    desired_serial: Callable[[], int],
) -> None:
    """Renew the certificate when it is due, and immediately when the CA's serial number increases.

    Runs until canceled.

    Raises:
        CallError: The managers report that the node has been removed.
    """
    rng = env.fork_rng("identity")
    fraction, delay_s = rng.uniform(MIN_RENEWAL_FRACTION, MAX_RENEWAL_FRACTION), POLL_INTERVAL_S
    while True:
        metadata = credentials.metadata
        if metadata.authority_serial < desired_serial() or is_due(
            metadata.starts_at_ns, metadata.expires_at_ns, fraction, env.wall()
        ):
            try:
                write_identity(credentials.directory, await renew())
                credentials.refresh()
                fraction, delay_s = (
                    rng.uniform(MIN_RENEWAL_FRACTION, MAX_RENEWAL_FRACTION),
                    POLL_INTERVAL_S,
                )
                log.info("identity=%s renewed", credentials.identity.uri)
            except (CallError, Rejected, OSError) as error:
                if isinstance(error, CallError) and REMOVED in error.details:
                    raise
                log.warning("identity=%s renewal failed why=%s", credentials.identity.uri, error)
                is_expired = metadata.expires_at_ns <= env.wall()
                limit_s = MAX_BACKOFF_EXPIRED_S if is_expired else MAX_BACKOFF_S
                delay_s = next_delay(delay_s, limit_s)
        await env.clock.sleep(env.until_tick(delay_s) if delay_s == POLL_INTERVAL_S else delay_s)


def is_due(starts_at_ns: int, expires_at_ns: int, fraction: float, wall_ns: int) -> bool:
    """Return whether the given fraction of a certificate's lifetime has elapsed."""
    issued_ns = starts_at_ns + BACKDATING_S * SECOND_NS
    return wall_ns >= issued_ns + fraction * (expires_at_ns - issued_ns)
