"""Tests for how Skep configures the host's GlusterFS, and what it leaves untouched."""

from __future__ import annotations

from pathlib import Path

import pytest

from skep.domain.base import NodeId
from skep.domain.rows.pool import StorageDirective
from skep.errors import Retryable
from skep.worker.storage.adapters import gluster

DIRECTIVE = StorageDirective(bricks=(), serial=1, applied=0)


@pytest.fixture
def storage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> gluster.Gluster:
    """Return Gluster for a node without bricks, on a host with two key directories and no
    systemd.
    """
    for directory in ("keys-12", "keys-13", "state", "identity"):
        (tmp_path / directory).mkdir()
    for name in ("ca", "key", "cert", "renewal"):
        (tmp_path / f"identity/{name}.pem").write_text(name)
    program = tmp_path / "glusterd"
    program.touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(gluster, "KEYS", (tmp_path / "keys-12", tmp_path / "keys-13"))
    monkeypatch.setattr(gluster, "STATE", tmp_path / "state")
    monkeypatch.setattr(gluster, "MOUNTS", tmp_path / "mounts")
    monkeypatch.setattr(gluster, "SYSTEMD", tmp_path / "none")
    monkeypatch.setattr(gluster, "PID_FILE", tmp_path / "none.pid")
    state_directory, mount = tmp_path / "storage", tmp_path / "mounts/n1"
    return gluster.Gluster(NodeId("n1"), state_directory, mount, tmp_path / "identity")


def test_keys_are_written_for_each_release_and_removed_on_leave(
    storage: gluster.Gluster, tmp_path: Path
) -> None:
    storage.reconcile(DIRECTIVE)
    assert [path.parent.name for path in sorted(tmp_path.glob("keys-*/glusterfs.key"))] == [
        "keys-12",
        "keys-13",
    ]
    assert (tmp_path / "state/secure-access").exists()
    storage.leave()
    assert not list(tmp_path.glob("keys-*/*"))
    assert not list((tmp_path / "state").iterdir())


def test_gluster_with_unmanaged_volumes_is_not_modified(
    storage: gluster.Gluster, tmp_path: Path
) -> None:
    (tmp_path / "state/vols/theirs").mkdir(parents=True)
    (tmp_path / "keys-12/glusterfs.key").write_text("theirs")
    with pytest.raises(Retryable, match="volumes that Skep does not manage: theirs"):
        storage.reconcile(DIRECTIVE)
    storage.leave()
    assert [path.read_text() for path in tmp_path.glob("keys-*/*")] == ["theirs"]
    assert not (tmp_path / "state/secure-access").exists()
