"""Persists the managers' addresses in the `managers` file in the agent's directory."""

from __future__ import annotations

import logging

from skep.domain.address import MANAGERS_FILE, MANAGERS_FORMAT, SavedManagers
from skep.domain.base import ClusterId, decoder, encode
from skep.runtime import quarantine
from skep.runtime.env import Disk

log = logging.getLogger(__name__)


_decode = decoder(SavedManagers)


def load(disk: Disk, cluster_id: ClusterId) -> tuple[str, ...]:
    """Return the last known manager addresses, or () if they cannot be read.

    In that case the agent falls back to the configured addresses.
    """
    saved = quarantine.load(disk, MANAGERS_FILE, _decode)
    if saved is None or (saved.format, saved.cluster_id) != (MANAGERS_FORMAT, cluster_id):
        return ()
    return saved.addresses


async def save(disk: Disk, cluster_id: ClusterId, addresses: tuple[str, ...]) -> None:
    """Save the reported addresses. A disk error is logged and ignored."""
    saved = SavedManagers(format=MANAGERS_FORMAT, cluster_id=cluster_id, addresses=addresses)
    try:
        await disk.replace(MANAGERS_FILE, encode(saved))
    except OSError as error:
        log.error("managers=%s not saved why=%s", ",".join(addresses), error)
