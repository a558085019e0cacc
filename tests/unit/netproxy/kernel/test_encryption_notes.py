"""What a node reports about encryption, depending on its machine."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable

import pytest

from skep.domain.rows.nodes import can_encrypt
from skep.netproxy.kernel.wireguard.adapters import device
from skep.netproxy.kernel.wireguard.adapters.device import Encryption
from skep.netproxy.kernel.wireguard.core import public_key, text_of
from skep.netproxy.linux import netns

KEY = b"\x08" * 31 + b"\x40"


def trying(
    monkeypatch: pytest.MonkeyPatch, *, kernel: int = 0, tun: int = 0, program: str | None = None
) -> Encryption:
    """The result of two trials that end with these error numbers, 0 for none."""
    ends = iter((kernel, tun))

    def run_in_new(_: Callable[[], None]) -> None:
        if number := next(ends):
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr(netns, "run_in_new", run_in_new)
    monkeypatch.setattr(shutil, "which", lambda _: program)
    driver, hindrance = device.tried()
    return Encryption(driver, KEY, hindrance)


def test_the_kernel_s_comes_first(monkeypatch: pytest.MonkeyPatch) -> None:
    found = trying(monkeypatch, program="/usr/bin/wireguard-go")
    key = ("network.wireguard-key", text_of(public_key(KEY)))
    assert found.notes() == (("network.encryption", "wireguard by the kernel"), key)
    assert can_encrypt(found.notes())


def test_a_kernel_without_it_leaves_the_program(monkeypatch: pytest.MonkeyPatch) -> None:
    found = trying(monkeypatch, kernel=errno.EOPNOTSUPP, program="/usr/bin/wireguard-go")
    assert found.note == "wireguard by wireguard-go"


@pytest.mark.parametrize(
    ("kernel", "tun", "program", "why"),
    [
        (
            errno.EOPNOTSUPP,
            0,
            None,
            "the kernel does not support WireGuard, and wireguard-go is not installed; run "
            "apt-get install wireguard-go and restart",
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
def test_a_node_without_encryption_reports_the_reason_and_the_remedy(
    monkeypatch: pytest.MonkeyPatch, kernel: int, tun: int, program: str | None, why: str
) -> None:
    found = trying(monkeypatch, kernel=kernel, tun=tun, program=program)
    assert found.notes() == (("network.encryption", f"none: {why}"),)
    assert found.public_key is None
    assert not can_encrypt(found.notes())
