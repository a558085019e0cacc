"""Tests for finding and bundling a clone. `make test SUITE=install` builds from the bundle."""

from __future__ import annotations

import io
import json
import re
import subprocess
import tarfile
from pathlib import Path

import pytest

import skep
from skep.errors import OperationError
from skep.machine.remote import sources
from tests.support.docs import PAGE_PATHS, ROOT

SCRIPT = "deploy/package/debian/postinst"
FILES = {
    "skep/__init__.py": f'__version__ = "{skep.__version__}"\n'.encode(),
    "deploy/package/build.py": b"",
    "docs/image.webp": b"\0\r\n",
    SCRIPT: b"#!/bin/sh\nset -e\n",
}


def git(root: Path, *args: str | Path) -> None:
    identity = ("-c", "user.name=a", "-c", "user.email=a@example.org")
    subprocess.run(("git", "-C", root, *identity, *args), check=True, capture_output=True)


def write(root: Path, files: dict[str, bytes]) -> None:
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)


def unpack(root: Path) -> dict[str, tuple[int, bytes]]:
    with tarfile.open(fileobj=io.BytesIO(sources.pack(root).data)) as tar:
        return {m.name: (m.mode, file.read()) for m in tar if (file := tar.extractfile(m))}


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    root = tmp_path / "my clone"
    write(root, {**FILES, "bench/unrelated.py": b""})
    (root / SCRIPT).chmod(0o755)
    (root / "skep/manager").symlink_to("../manager")
    git(root, "init")
    git(root, "add", ".")
    git(root, "commit", "--message=a")
    return root


def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, origin: object) -> None:
    """Pretend that the client is installed outside of a clone."""
    site = tmp_path / "site"
    metadata = {"METADATA": b"Name: skep\n", "direct_url.json": json.dumps(origin).encode()}
    write(site / "skep-1.dist-info", metadata)
    monkeypatch.syspath_prepend(site)
    monkeypatch.setattr(skep, "__file__", str(site / "skep/__init__.py"))


def test_only_tracked_inputs_are_sent(clone: Path) -> None:
    write(clone, dict.fromkeys((".env", "skep/.env", "docs/notes.txt", "examples/id_rsa"), b"x"))
    expected = {name: (0o755 if name == SCRIPT else 0o644, data) for name, data in FILES.items()}
    assert unpack(clone) == expected


def test_untracked_module_is_rejected(clone: Path) -> None:
    write(clone, {"worker/core/new.py": b""})
    with pytest.raises(OperationError, match=r"new\.py is not tracked by Git"):
        sources.pack(clone)


def test_uncommitted_changes_are_sent(clone: Path) -> None:
    write(clone, {SCRIPT: b"changed\n"})
    (clone / "docs/image.webp").unlink()
    files = unpack(clone)
    assert files[SCRIPT] == (0o755, b"changed\n")
    assert "docs/image.webp" not in files


def test_windows_checkout_results_in_the_same_bundle(clone: Path, tmp_path: Path) -> None:
    windows = tmp_path / "windows"
    git(tmp_path, "clone", "-c", "core.autocrlf=true", "-c", "core.symlinks=false", clone, windows)
    (windows / SCRIPT).chmod(0o666)
    assert b"\r\n" in (windows / SCRIPT).read_bytes()
    assert sources.pack(windows) == sources.pack(clone)


def test_directory_inside_another_repository_is_rejected(clone: Path) -> None:
    with pytest.raises(OperationError, match=r"Git cannot read .*--package"):
        sources.pack(clone / "docs")


def test_bundle_has_the_files_that_the_documentation_links_to() -> None:
    pages = "".join(path.read_text() for path in PAGE_PATHS.values())
    links = re.findall(r"\]\(\.\./\.\./([^)]*)\)", pages)
    inputs = [ROOT / name for name in sources._INPUTS]
    for path in filter(Path.is_file, (ROOT / link for link in links)):
        assert any(map(path.is_relative_to, inputs)), path


def test_client_that_runs_in_a_clone_finds_it() -> None:
    assert sources.find_sources() == ROOT


def test_installed_client_finds_its_clone_until_the_release_changes(
    clone: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(tmp_path, monkeypatch, {"url": clone.as_uri(), "dir_info": {}})
    assert sources.find_sources() == clone
    write(clone, {"skep/__init__.py": b'__version__ = "900.1"\n'})
    with pytest.raises(OperationError, match=r"now contains 900\.1; .*--package"):
        sources.find_sources()


@pytest.mark.parametrize(
    "origin",
    [
        {"url": "file:///skep.whl", "archive_info": {}},
        {"url": "https://example.org/skep.git", "vcs_info": {"vcs": "git"}},
        {"url": "file:///removed", "dir_info": {}},
    ],
)
def test_client_without_a_clone_needs_a_package(
    origin: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(tmp_path, monkeypatch, origin)
    with pytest.raises(OperationError, match=r"there is none; .*--package"):
        sources.find_sources()
