"""Reads deploy keys, and verifies the host keys of Git servers. Importing it is slow."""

from __future__ import annotations

import os
import warnings
from pathlib import Path

from skep.cli.errors import Exit, Failure
from skep.cli.terminal import output

with warnings.catch_warnings():
    # asyncssh still supports DSA, which cryptography has deprecated.
    warnings.simplefilter("ignore")
    import asyncssh

KNOWN_HOSTS = ("~/.ssh/known_hosts", "/etc/ssh/ssh_known_hosts")


def read_private_key(path: str) -> str:
    """Return a key in OpenSSH format. Raises Failure or OSError."""
    try:
        return asyncssh.read_private_key(path).export_private_key().decode()
    except ValueError:
        raise Failure(
            f"{path} is not an SSH private key without a passphrase; create a deploy key with: "
            "ssh-keygen -t ed25519 -N '' -f deploy-key",
            Exit.USAGE,
        ) from None


def verify_host_key(host: str, port: int, host_key: str) -> bool:
    """Print the fingerprint of a server's key, and return whether known_hosts has that key.

    Raises:
        Failure: known_hosts has revoked the key, or has a different key of the same type.
    """
    key = asyncssh.import_public_key(host_key)
    description = f"host key of {host}: {key.get_algorithm()} {key.get_fingerprint()}"
    trusted, revoked = list[asyncssh.SSHKey](), list[asyncssh.SSHKey]()
    for line in _read_known_hosts():
        try:
            known = asyncssh.import_known_hosts(line)
        except ValueError:
            continue  # Like ssh, skip lines that cannot be parsed.
        match = known.match(host, "", None if port == asyncssh.DEFAULT_PORT else port)
        trusted += match[0]
        revoked += match[2]
    is_known = key.public_data in {other.public_data for other in trusted}
    is_replaced = not is_known and key.algorithm in {other.algorithm for other in trusted}
    if is_replaced or key.public_data in {other.public_data for other in revoked}:
        raise Failure(
            f"the leader received this {description}, which contradicts your known_hosts; this "
            "may be an attack, so nothing was changed",
            Exit.REFUSED,
        )
    status = "matches your known_hosts" if is_known else "not in your known_hosts; verify it"
    output.note(f"{description} ({status})")
    return is_known


def _read_known_hosts() -> list[str]:
    paths = (Path(name).expanduser() for name in KNOWN_HOSTS)
    texts = (path.read_text(errors="replace") for path in paths if os.access(path, os.R_OK))
    return [line for text in texts for line in text.splitlines()]
