"""Tests for the host files that the process engine requires and creates if they are missing."""

from __future__ import annotations

from pathlib import Path

from skep.worker.engine.process.adapters import host


def test_missing_hosts_and_resolv_conf_are_created_empty(tmp_path: Path) -> None:
    """A missing file cannot be mounted over, so no task could start."""
    etc = tmp_path / "etc"
    etc.mkdir()
    stub = tmp_path / "run/resolve/stub.conf"
    (etc / "resolv.conf").symlink_to("../run/resolve/stub.conf")
    host.ensure_dns_files(etc)
    assert stub.read_text() == (etc / "hosts").read_text() == ""


def test_existing_hosts_and_resolv_conf_are_preserved(tmp_path: Path) -> None:
    for name in ("hosts", "resolv.conf"):
        (tmp_path / name).write_text(name)
    host.ensure_dns_files(tmp_path)
    assert (tmp_path / "hosts").read_text() == "hosts"
