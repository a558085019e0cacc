"""Tests for encrypting a manager's private key on disk."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from skep.identity.adapters.privatekey import (
    PrivateKeyUnreadable,
    decrypt_private_key,
    protect_private_key,
)

SECRET = bytes(range(32))


def test_encryption_round_trips_and_is_idempotent(tmp_path: Path) -> None:
    path = tmp_path / "key.pem"
    curve = ("-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
    subprocess.run(["openssl", "genpkey", *curve, "-out", str(path)], check=True)
    plain = path.read_bytes()
    for _ in range(2):
        protect_private_key(path, SECRET, encrypt=True)
        assert b"ENCRYPTED" in path.read_bytes()
        assert path.stat().st_mode & 0o777 == 0o600
        assert decrypt_private_key(path.read_bytes(), SECRET) == plain
    with pytest.raises(PrivateKeyUnreadable, match=r"cannot read the manager's private key"):
        decrypt_private_key(path.read_bytes(), bytes(32))
    for _ in range(2):
        protect_private_key(path, SECRET, encrypt=False)
        assert path.read_bytes() == decrypt_private_key(path.read_bytes(), SECRET) == plain
