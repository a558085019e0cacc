"""Tests for reading the files that OpenSSH writes."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from skep.cli.errors import Failure
from skep.cli.files import ssh_keys

pytestmark = pytest.mark.host("ssh-keygen")


def keygen(*args: str | Path) -> str:
    return subprocess.run(("ssh-keygen", *args), capture_output=True, text=True, check=True).stdout


def create_key(path: Path, *args: str) -> str:
    keygen("-f", path, "-C", "", "-N", "", *(args or ("-t", "ed25519")))
    return path.with_suffix(".pub").read_text().strip()


@pytest.mark.parametrize("kind", ["-t ed25519", "-t ecdsa -m PKCS8", "-t rsa -b 2048 -m PEM"])
def test_private_key_is_converted_unless_it_is_encrypted(tmp_path: Path, kind: str) -> None:
    public = create_key(path := tmp_path / "key", *kind.split())
    path.write_bytes(path.read_bytes().replace(b"\n", b"\r\n"))
    key = serialization.load_ssh_private_key(ssh_keys.read_private_key(str(path)).encode(), None)
    assert key.public_key() == serialization.load_ssh_public_key(public.encode())
    create_key(path := tmp_path / "encrypted", *kind.split(), "-N", "passphrase")
    with pytest.raises(Failure, match="without a passphrase"):
        ssh_keys.read_private_key(str(path))


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("[git.example.org]:2222 {key}", True),
        ("malformed\n*.example.org {key} comment", True),
        ("git.example.org {other}\n[git.example.org]:2222 {key}", True),
        ("*.example.org,!git.example.org {key}", False),
        ("@cert-authority * {key}", False),
        ("git.example.org {key}\n[git.example.org]:2222 {other}", None),
        ("@revoked * {other}\ngit.example.org {other}", None),
        ("[git.example.org]:2222 {key}\n@revoked * {key}", None),
    ],
)
def test_host_key_is_compared_with_known_hosts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lines: str, expected: bool | None
) -> None:
    key, other = create_key(tmp_path / "key"), create_key(tmp_path / "other")
    (path := tmp_path / "known_hosts").write_text(lines.format(key=key, other=other) + "\n")
    if "malformed" not in lines:
        keygen("-H", "-f", path)
    monkeypatch.setattr(ssh_keys, "KNOWN_HOSTS", (str(path),))
    if expected is not None:
        assert ssh_keys.verify_host_key("git.example.org", 2222, key) is expected
        return
    with pytest.raises(Failure, match="contradicts") as failure:
        ssh_keys.verify_host_key("git.example.org", 2222, key)
    assert keygen("-l", "-f", tmp_path / "key").split()[1] in str(failure.value)
