"""Tests for the encryption support that a node reports, depending on its machine."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable

import pytest

from skep.domain.rows.nodes import as_unavailable, can_encrypt
from skep.netproxy.kernel.wireguard.adapters import device
from skep.netproxy.kernel.wireguard.adapters.device import Encryption
from skep.netproxy.kernel.wireguard.core import encode_key, public_key
from skep.netproxy.linux import netns

KEY = b"\x08" * 31 + b"\x40"


def detect_encryption(
    monkeypatch: pytest.MonkeyPatch, *, kernel: int = 0, tun: int = 0, program: str | None = None
) -> Encryption:
    """Return the detection result when the two probes fail with these errno values (0: success)."""
    error_numbers = iter((kernel, tun))

    def run_in_new(_: Callable[[], None]) -> None:
        if number := next(error_numbers):
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr(netns, "run_in_new", run_in_new)
    monkeypatch.setattr(shutil, "which", lambda _: program)
    driver, reason = device.detect_driver()
    return Encryption(driver, KEY, reason)


def test_kernel_wireguard_is_preferred(monkeypatch: pytest.MonkeyPatch) -> None:
    encryption = detect_encryption(monkeypatch, program="/usr/bin/wireguard-go")
    key = ("network.wireguard-key", encode_key(public_key(KEY)))
    assert encryption.notes() == (("network.encryption", "wireguard by the kernel"), key)
    assert can_encrypt(encryption.notes())


def test_wireguard_go_is_used_without_kernel_support(monkeypatch: pytest.MonkeyPatch) -> None:
    encryption = detect_encryption(
        monkeypatch, kernel=errno.EOPNOTSUPP, program="/usr/bin/wireguard-go"
    )
    assert encryption.note == "wireguard by wireguard-go"


@pytest.mark.parametrize(
    ("kernel", "tun", "program", "reason"),
    [
        (
            errno.EOPNOTSUPP,
            0,
            None,
            "the kernel does not support WireGuard, and wireguard-go is not installed; run "
            "apt-get install wireguard-go && systemctl restart skep-netproxy",
        ),
        (
            errno.EOPNOTSUPP,
            errno.ENOENT,
            "/usr/bin/wireguard-go",
            "the kernel does not support WireGuard, and wireguard-go cannot use /dev/net/tun (No "
            "such file or directory)",
        ),
        (errno.EPERM, 0, None, "root privileges are required"),
    ],
)
def test_node_without_encryption_reports_reason_and_remedy(
    monkeypatch: pytest.MonkeyPatch, kernel: int, tun: int, program: str | None, reason: str
) -> None:
    encryption = detect_encryption(monkeypatch, kernel=kernel, tun=tun, program=program)
    assert encryption.notes() == as_unavailable("network.encryption", reason)
    assert encryption.public_key is None
    assert not can_encrypt(encryption.notes())
