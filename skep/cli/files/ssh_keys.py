"""Reads deploy keys, and verifies the host keys of Git servers. Importing it is slow."""

from __future__ import annotations

import base64
import hashlib
import os
import subprocess
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization

from skep.cli.errors import Exit, Failure
from skep.cli.terminal import output

KNOWN_HOSTS = ("~/.ssh/known_hosts", "/etc/ssh/ssh_known_hosts")
_DEFAULT_PORT = 22


def read_private_key(path: str) -> str:
    """Return a key in OpenSSH format. Raises Failure or OSError."""
    data = Path(path).expanduser().read_bytes()
    is_openssh = b"BEGIN OPENSSH PRIVATE KEY" in data
    load = serialization.load_ssh_private_key if is_openssh else serialization.load_pem_private_key
    encoding, key_format = serialization.Encoding.PEM, serialization.PrivateFormat.OpenSSH
    try:
        key = load(data, None)
        return key.private_bytes(encoding, key_format, serialization.NoEncryption()).decode()
    except (ValueError, TypeError, UnsupportedAlgorithm):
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
    algorithm, key = host_key.split()[:2]
    digest = base64.b64encode(hashlib.sha256(base64.b64decode(key)).digest()).decode()
    description = f"host key of {host}: {algorithm} SHA256:{digest.rstrip('=')}"
    entries = [] if port == _DEFAULT_PORT else _find_known_hosts(f"[{host}]:{port}")
    # Like ssh, fall back to the entries without a port.
    if all(entry[0] == "@revoked" for entry in entries):
        entries += _find_known_hosts(host)
    trusted = [entry[2] for entry in entries if entry[0][0] != "@" and entry[1] == algorithm]
    is_revoked = any(entry[0] == "@revoked" and key in entry for entry in entries)
    is_known = key in trusted
    if is_revoked or (trusted and not is_known):
        raise Failure(
            f"the leader received this {description}, which contradicts your known_hosts; this "
            "may be an attack, so nothing was changed",
            Exit.REFUSED,
        )
    status = "matches your known_hosts" if is_known else "not in your known_hosts; verify it"
    output.note(f"{description} ({status})")
    return is_known


def _find_known_hosts(name: str) -> list[list[str]]:
    """Return the fields of the lines that match a host: [marker,] hosts, algorithm and key."""
    lines = []
    for path in map(os.path.expanduser, KNOWN_HOSTS):
        if not os.access(path, os.R_OK):
            continue
        command = ("ssh-keygen", "-q", "-F", name, "-f", path)
        try:
            result = subprocess.run(command, capture_output=True, check=False)
        except FileNotFoundError:
            raise Failure(f"cannot search {path} without ssh-keygen; install OpenSSH") from None
        lines += result.stdout.decode(errors="replace").splitlines()
    return [fields for line in lines if len(fields := line.split()) >= 3]
