"""Tests for the start of `skep upgrade`, and the package files that it reads."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from skep.domain.rows.operations import Operation, OperationPhase
from skep.errors import OperationError
from skep.machine.packages import read_package
from tests.support.debs import write_package
from tests.support.inprocess.shell import Shell, call


def test_read_package_returns_release_and_architecture(tmp_path: Path) -> None:
    control = "Package: skep\nVersion: 0.4.1\nArchitecture: arm64\n"
    package_file = read_package(write_package(tmp_path / "a.deb", control))
    assert (package_file.release, package_file.arch) == ("0.4.1", "arm64")


@pytest.mark.parametrize("data", [b"", b"!<arch>\n", b"PK\x03\x04" + bytes(100)])
def test_other_files_are_rejected(data: bytes, tmp_path: Path) -> None:
    (tmp_path / "a.deb").write_bytes(data)
    with pytest.raises(OperationError, match="is not a Skep Debian package"):
        read_package(tmp_path / "a.deb")
    other_package = write_package(
        tmp_path / "b.deb", "Package: bash\nVersion: 1\nArchitecture: amd64\n"
    )
    with pytest.raises(OperationError, match="is not a Skep Debian package"):
        read_package(other_package)


@pytest.mark.host
def test_zstd_package_is_read_with_dpkg(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ubuntu compresses packages with zstd, which Python supports only since 3.14."""
    file = tmp_path / "skep.deb"
    tree = tmp_path / "tree/DEBIAN"
    tree.mkdir(parents=True)
    fields = "Package: skep\nVersion: 9.9\nArchitecture: amd64\nMaintainer: m <m@example.com>\n"
    (tree / "control").write_text(f"{fields}Description: d\n")
    build = ("dpkg-deb", "-Zzstd", "--uniform-compression", "--build", str(tree.parent), str(file))
    if shutil.which("dpkg-deb") is None or subprocess.run(build, check=False).returncode:
        pytest.skip("dpkg-deb is missing or cannot build zstd packages")
    assert b"control.tar.zst" in file.read_bytes()
    assert read_package(file)[:2] == ("9.9", "amd64")
    if sys.version_info < (3, 14):
        monkeypatch.setattr(shutil, "which", lambda _: None)
        with pytest.raises(OperationError, match="such as zstd, and dpkg-deb is not installed"):
            read_package(file)


def test_first_operation_of_a_term_does_not_wait_for_an_election(shell: Shell) -> None:
    shell.cluster.start_agent("m1")
    shell.cluster.advance(60)
    call(shell, lambda cluster: cluster.nodes.upgrade("9.9", {"amd64": b"x"}, nodes=["m1"]))
    shell.cluster.advance(1)
    [operation] = shell.cluster.all(Operation)
    assert operation.phase is OperationPhase.PREPARING, operation.waiting_for
