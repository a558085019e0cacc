"""Tests for the network attributes that a node reports when it registers."""

from __future__ import annotations

import os

import pytest

from skep.domain.rows.nodes import can_encrypt
from skep.netproxy.adapters import workercalls


def test_planes_report_missing_features(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    attributes = dict(workercalls.relay_notes())
    assert all("root" in value for value in attributes.values() if value != "none")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    attributes = dict(workercalls.relay_notes())
    assert attributes["network.encryption"] == "none"
    assert (
        attributes["network.encryption.reason"]
        == "the data plane runs in user space; start with --plane kernel"
    )
    assert attributes["network.plane"].endswith("start with --plane kernel")
    assert not can_encrypt(workercalls.relay_notes())


def test_kernel_plane_reports_its_backend() -> None:
    encryption = (("network.encryption", "wireguard by the kernel"), ("network.wireguard-key", "k"))
    attributes = workercalls.kernel_notes(["virtual addresses by bpf", "ports by nft"], encryption)
    assert attributes == (
        *encryption,
        ("network.port-filter", "nft"),
        ("network.plane", "virtual addresses by bpf, ports by nft"),
    )
