"""The managers' addresses in the agent's folder: the file `managers`."""

from __future__ import annotations

import logging

from skep.domain.address import MANAGERS_FORMAT, SavedManagers
from skep.domain.base import ClusterId, decoder, encode
from skep.runtime import quarantine
from skep.runtime.env import Disk

log = logging.getLogger(__name__)

PATH = "managers"

_decode = decoder(SavedManagers)


def load(disk: Disk, cluster_id: ClusterId) -> tuple[str, ...]:
    """The addresses that the cluster reported last; () where none can be read. The agent then uses
    the configured ones."""
    saved = quarantine.load(disk, PATH, _decode)
    if saved is None or (saved.format, saved.cluster_id) != (MANAGERS_FORMAT, cluster_id):
        return ()
    return saved.addresses


async def save(disk: Disk, cluster_id: ClusterId, addresses: tuple[str, ...]) -> None:
    """Save the reported addresses. A disk error is logged and ignored."""
    saved = SavedManagers(format=MANAGERS_FORMAT, cluster_id=cluster_id, addresses=addresses)
    try:
        await disk.replace(PATH, encode(saved))
    except OSError as error:
        log.error("managers=%s unsaved why=%s", ",".join(addresses), error)
