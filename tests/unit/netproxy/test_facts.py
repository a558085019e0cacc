"""The network facts a node reports when it registers."""

from __future__ import annotations

import os

import pytest

from skep.domain.rows.nodes import can_encrypt
from skep.netproxy.adapters import workercalls


def test_planes_report_missing_features(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    notes = dict(workercalls.relay_notes())
    assert notes.pop("network.subnets") == "8"
    assert all("root" in note for note in notes.values())
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    notes = dict(workercalls.relay_notes())
    assert (
        notes["network.encryption"]
        == "none: the data plane runs in user space; start with --plane kernel"
    )
    assert notes["network.plane"].endswith("start with --plane kernel")
    assert not can_encrypt(workercalls.relay_notes())


def test_kernel_plane_reports_its_backend() -> None:
    can = (("network.encryption", "wireguard by the kernel"), ("network.wireguard-key", "k"))
    notes = workercalls.kernel_notes(["virtual addresses by bpf", "ports by nft"], can)
    subnets = ("network.subnets", "8")
    assert notes == (*can, ("network.plane", "virtual addresses by bpf, ports by nft"), subnets)
