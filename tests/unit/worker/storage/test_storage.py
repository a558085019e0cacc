"""Storage drivers: folders of volumes, and file systems that others serve."""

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
def folder(tmp_path: Path) -> Path:
    (tmp_path / "shared/volumes").mkdir(parents=True)
    return tmp_path


@pytest.fixture
def storage(folder: Path) -> Storage:
    return Storage(DriverPlaces(str(folder / "own"), str(folder / "shared")))


def test_a_shared_volume_is_a_folder_that_is_made_once(storage: Storage, folder: Path) -> None:
    assert storage.why_not_ready() == ""
    path = folder / "shared/volumes/data"
    assert storage.source(volume()) == MountSource(str(path), "none", "bind")
    (path / "file").touch()
    path.chmod(0o711)
    storage.source(volume(), (os.getuid(), os.getgid()))
    assert (path / "file").exists()
    assert path.stat().st_mode & 0o777 == 0o711


def test_nothing_is_made_where_the_storage_is_not_mounted(storage: Storage, folder: Path) -> None:
    """Files would land on the node's own disk, and vanish when the storage returns."""
    (folder / "shared/volumes").rmdir()
    assert "does not exist" in storage.why_not_ready()
    with pytest.raises(Retryable, match="No such file or directory"):
        storage.source(volume())
    assert not list((folder / "shared").iterdir())


def test_a_file_system_that_fails_is_a_reason(
    storage: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(path: str) -> None:
        raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN))

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", fail)
        why = storage.why_not_ready()
    assert why.endswith("volumes: Transport endpoint is not connected")


def test_a_node_without_shared_storage_says_so(tmp_path: Path) -> None:
    storage = Storage(DriverPlaces(str(tmp_path)))
    assert "no shared storage" in storage.why_not_ready()
    with pytest.raises(Retryable, match="no shared storage"):
        storage.source(volume())


def test_removing_deletes_the_files(storage: Storage, folder: Path) -> None:
    storage.source(volume())
    (folder / "shared/volumes/data/file").touch()
    driver = storage.driver("shared")
    assert driver is not None
    for _ in range(2):
        driver.remove(VolumeSpec(name="data"))
        assert not list((folder / "shared/volumes").iterdir())


def test_a_volume_can_be_removed_however_deep_its_folders_are(
    storage: Storage, folder: Path
) -> None:
    """Else one task could end all removals of its node."""
    path = storage.source(volume()).device
    for _ in range(sys.getrecursionlimit()):
        path += "/a"
        os.mkdir(path)
    driver = storage.driver("shared")
    assert driver is not None
    driver.remove(VolumeSpec(name="data"))
    assert not list((folder / "shared/volumes").iterdir())


def test_a_link_in_place_of_all_volumes_is_not_followed(storage: Storage, folder: Path) -> None:
    canary = folder / "host/data/canary"
    canary.parent.mkdir(parents=True)
    canary.touch()
    (folder / "shared/volumes").rmdir()
    (folder / "shared/volumes").symlink_to(folder / "host")
    driver = storage.driver("shared")
    assert driver is not None
    assert "Not a directory" in storage.why_not_ready()
    with pytest.raises(Retryable, match="Not a directory"):
        storage.source(volume("new"))
    with pytest.raises(Retryable, match="Not a directory"):
        driver.remove(VolumeSpec(name="data"))
    assert sorted((folder / "host").rglob("*")) == [canary.parent, canary]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount")
def test_a_pinned_volume_cannot_be_redirected(storage: Storage, folder: Path) -> None:
    data, host = folder / "shared/volumes/data", folder / "host"
    host.mkdir()
    (host / "canary").touch()
    try:
        pinned = Path(storage.pin(volume(), "t1").device)
        (data / "old").touch()
        data.rename(folder / "shared/volumes/moved")
        data.symlink_to(host)
        assert os.listdir(pinned) == ["old"]
        with pytest.raises(Retryable, match="it has been replaced by a symlink or file"):
            storage.pin(volume(), "t2")
        # A volume that is created again has the same path, and so the same name in the engine.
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


def test_volumes_of_the_node_have_a_folder_of_their_own(storage: Storage, folder: Path) -> None:
    assert storage.source(volume(driver="")).device == str(folder / "own/volumes/data")


def test_options_mean_what_they_mean_to_docker(storage: Storage) -> None:
    nfs = volume(driver="", type="nfs", o="addr=127.0.0.1,rw", device=":/export")
    assert storage.source(nfs) == MountSource(":/export", "nfs", "addr=127.0.0.1,rw")
    named = volume(driver="local", type="nfs", o="addr=localhost", device=":/export")
    assert storage.source(named).options in ("addr=127.0.0.1", "addr=::1")
    with pytest.raises(Rejected, match="'device' option is required"):
        storage.source(volume(driver="local", type="nfs"))


@pytest.mark.parametrize("name", ["..", "a/b", ".removed-x", ""])
def test_a_template_leads_to_no_other_folder(storage: Storage, name: str) -> None:
    with pytest.raises(Rejected, match=r"volume('s)? name"):
        storage.source(volume(name))


def test_drivers_of_other_packages(
    storage: Storage, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Tape:
        """An entry point, and what it loads."""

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
    assert not storage.is_engines(volume(driver="tape"))
    assert storage.is_engines(volume(driver="rexray"))
    with pytest.raises(Rejected, match="storage driver 'rexray' not found"):
        storage.source(volume(driver="rexray"))
