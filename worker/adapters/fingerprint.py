"""Computes a fingerprint of a state directory that changes when the directory is copied."""

from __future__ import annotations

import contextlib
import hashlib
from pathlib import Path

import msgspec

from skep.domain.messages.session import MachineClaim
from skep.worker.agent.lineage import PATH, decode_lineage

# Hypervisors give each cloned VM a new UUID; boards without DMI have a serial number. Disk clones
# share /etc/machine-id, and MAC addresses change together with a container's IP address.
HARDWARE_IDS = (
    Path("/sys/class/dmi/id/product_uuid"),
    Path("/sys/firmware/devicetree/base/serial-number"),
)


def read_fingerprint(directory: Path) -> str:
    """Return a hash of the machine's hardware ID, if any, and of the directory's inode number.

    It survives reboots and address changes. Raises OSError if the directory does not exist.
    """
    digest = hashlib.sha256(b"%d" % directory.stat().st_ino)
    for path in HARDWARE_IDS:
        with contextlib.suppress(OSError):
            digest.update(path.read_bytes())
    return digest.hexdigest()[:32]


def read_claim(directory: Path, address: str) -> MachineClaim | None:
    """Return the node identity claim of an agent's `directory`, or None if that is missing.

    An empty `address` selects the address with which the agent was last admitted.
    """
    try:
        fingerprint = read_fingerprint(directory)
    except OSError:
        return None
    try:
        saved = decode_lineage((directory / PATH).read_bytes())
    except (OSError, msgspec.DecodeError):
        return MachineClaim(fingerprint=fingerprint, address=address)
    return MachineClaim(
        fingerprint=fingerprint, start_ids=saved.start_ids, address=address or saved.address
    )
