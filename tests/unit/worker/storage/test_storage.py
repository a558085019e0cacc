"""Tests for storage drivers: volume directories and externally served file systems."""

from __future__ import annotations

import errno
import importlib.metadata
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from skep.domain.base import pairs
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected, Retryable
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces, MountSource, VolumeSpec


def volume(name: str = "data", driver: str = "shared", **options: str) -> Mount:
    return Mount(
        kind=MountKind.VOLUME,
        source=name,
        target="/data",
        driver=driver,
        driver_options=pairs(options),
    )


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "shared/volumes").mkdir(parents=True)
    return tmp_path


@pytest.fixture
def storage(directory: Path) -> Storage:
    return Storage(DriverPlaces(str(directory / "own"), str(directory / "shared")))


def test_shared_volume_directory_is_created_once(storage: Storage, directory: Path) -> None:
    assert storage.why_not_ready() == ""
    path = directory / "shared/volumes/data"
    assert storage.source(volume()) == MountSource(str(path), "none", "bind")
    (path / "file").touch()
    path.chmod(0o711)
    storage.source(volume(), (os.getuid(), os.getgid()))
    assert (path / "file").exists()
    assert path.stat().st_mode & 0o777 == 0o711


def test_nothing_is_created_when_storage_is_not_mounted(storage: Storage, directory: Path) -> None:
    """Files would be written to the node's local disk and vanish when the storage returns."""
    (directory / "shared/volumes").rmdir()
    assert "does not exist" in storage.why_not_ready()
    with pytest.raises(Retryable, match="No such file or directory"):
        storage.source(volume())
    assert not list((directory / "shared").iterdir())


def test_file_system_error_is_reported_as_not_ready(
    storage: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(path: str) -> None:
        raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN))

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", fail)
        reason = storage.why_not_ready()
    assert reason.endswith("volumes: Transport endpoint is not connected")


def test_missing_shared_storage_is_reported(tmp_path: Path) -> None:
    storage = Storage(DriverPlaces(str(tmp_path)))
    assert "no shared storage" in storage.why_not_ready()
    with pytest.raises(Retryable, match="no shared storage"):
        storage.source(volume())


def test_removing_deletes_the_files(storage: Storage, directory: Path) -> None:
    storage.source(volume())
    (directory / "shared/volumes/data/file").touch()
    driver = storage.driver("shared")
    assert driver is not None
    for _ in range(2):
        driver.remove(VolumeSpec(name="data"))
        assert not list((directory / "shared/volumes").iterdir())


@pytest.mark.slow
def test_deeply_nested_volume_can_be_removed(storage: Storage, directory: Path) -> None:
    """Otherwise, one task could break all volume removals on its node."""
    path = storage.source(volume()).device
    for _ in range(sys.getrecursionlimit()):
        path += "/a"
        os.mkdir(path)
    driver = storage.driver("shared")
    assert driver is not None
    driver.remove(VolumeSpec(name="data"))
    assert not list((directory / "shared/volumes").iterdir())


def test_symlink_in_place_of_volumes_directory_is_not_followed(
    storage: Storage, directory: Path
) -> None:
    canary = directory / "host/data/canary"
    canary.parent.mkdir(parents=True)
    canary.touch()
    (directory / "shared/volumes").rmdir()
    (directory / "shared/volumes").symlink_to(directory / "host")
    driver = storage.driver("shared")
    assert driver is not None
    assert "Not a directory" in storage.why_not_ready()
    with pytest.raises(Retryable, match="Not a directory"):
        storage.source(volume("new"))
    with pytest.raises(Retryable, match="Not a directory"):
        driver.remove(VolumeSpec(name="data"))
    assert sorted((directory / "host").rglob("*")) == [canary.parent, canary]


@pytest.mark.host("root")
def test_a_pinned_volume_cannot_be_redirected(storage: Storage, directory: Path) -> None:
    data, host = directory / "shared/volumes/data", directory / "host"
    host.mkdir()
    (host / "canary").touch()
    try:
        pinned = Path(storage.pin(volume(), "t1").device)
        (data / "old").touch()
        data.rename(directory / "shared/volumes/moved")
        data.symlink_to(host)
        assert os.listdir(pinned) == ["old"]
        with pytest.raises(Retryable, match="it has been replaced by a symlink or file"):
            storage.pin(volume(), "t2")
        # A recreated volume has the same path, and therefore the same name in the engine.
        data.unlink()
        assert storage.pin(volume(), "t2").device == str(pinned)
        (data / "new").touch()
        storage.release("t1")
        assert os.listdir(pinned) == ["new"]
    finally:
        storage.release("t1")
        storage.release("t2")
    assert not pinned.parent.parent.exists()
    assert os.listdir(data) == ["new"]


def test_local_volumes_use_separate_directory(storage: Storage, directory: Path) -> None:
    assert storage.source(volume(driver="")).device == str(directory / "own/volumes/data")


def test_driver_options_match_docker(storage: Storage) -> None:
    nfs = volume(driver="", type="nfs", o="addr=127.0.0.1,rw", device=":/export")
    assert storage.source(nfs) == MountSource(":/export", "nfs", "addr=127.0.0.1,rw")
    named = volume(driver="local", type="nfs", o="addr=localhost", device=":/export")
    assert storage.source(named).options in ("addr=127.0.0.1", "addr=::1")
    with pytest.raises(Rejected, match="'device' option is required"):
        storage.source(volume(driver="local", type="nfs"))


@pytest.mark.parametrize("name", ["..", "a/b", ".removed-x", ""])
def test_volume_name_cannot_escape_volumes_directory(storage: Storage, name: str) -> None:
    with pytest.raises(Rejected, match=r"volume('s)? name"):
        storage.source(volume(name))


def test_drivers_are_loaded_from_entry_points(
    storage: Storage, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Tape:
        """A fake that acts as both the entry point and the driver it loads."""

        def load(self) -> Any:
            return lambda places: self

        def create(self, volume: VolumeSpec) -> None:
            pass

        def mount(self, volume: VolumeSpec) -> MountSource:
            return MountSource(f"/tape/{volume.name}")

    def installed(group: str, name: str) -> list[Tape]:
        assert group == "skep.storage"
        return [Tape()] if name == "tape" else []

    monkeypatch.setattr(importlib.metadata, "entry_points", installed)
    assert storage.source(volume(driver="tape")).device == "/tape/data"
    assert not storage.is_engine_managed(volume(driver="tape"))
    assert storage.is_engine_managed(volume(driver="rexray"))
    with pytest.raises(Rejected, match="storage driver 'rexray' not found"):
        storage.source(volume(driver="rexray"))
