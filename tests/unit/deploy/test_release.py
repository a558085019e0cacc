"""Tests that release files are reproducible and that apt and sha256sum accept them."""

from __future__ import annotations

import importlib.util
import subprocess
from pathlib import Path
from types import ModuleType

import pytest

from skep import __version__
from tests import record

ROOT = Path(__file__).resolve().parents[3]
EPOCH = 1_800_000_000


@pytest.fixture(scope="module")
def release() -> ModuleType:
    spec = importlib.util.spec_from_file_location("skep_release", ROOT / "deploy/release/build.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def unpublished(release: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat the current version as not yet released."""
    monkeypatch.setattr(release, "release_commits", lambda: {__version__: ""})


@pytest.fixture
def release_dir(tmp_path: Path) -> Path:
    """A release directory that contains one package."""
    control = tmp_path / "tree/DEBIAN/control"
    control.parent.mkdir(parents=True)
    control.write_text(
        "Package: skep\nVersion: 0.1.0\nArchitecture: all\nMaintainer: Skep\nDescription: A test\n"
    )
    directory = tmp_path / "release"
    directory.mkdir()
    build = ("dpkg-deb", "--root-owner-group", "--build", tmp_path / "tree")
    subprocess.run((*build, directory / "skep_0.1.0_all.deb"), check=True, capture_output=True)
    return directory


def test_only_the_current_version_can_be_released(release: ModuleType) -> None:
    assert list(release.problems(__version__)) == []
    assert list(release.problems("9.9.9")) == [
        f"skep/__init__.py has version {__version__}, not 9.9.9",
        "CHANGELOG.md is missing a '## 9.9.9' section that lists the changes",
    ]


@pytest.mark.parametrize("option", ["--key=ID", "--trial"])
def test_published_version_is_not_replaced(
    option: str, release: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(release, "release_commits", lambda: {__version__: "abc"})
    monkeypatch.setattr(release, "problems", lambda version: pytest.fail("the release started"))
    monkeypatch.setattr("sys.argv", ["build.py", __version__, option])
    with pytest.raises(SystemExit, match="git checkout abc"):
        release.main()


@pytest.mark.slow
@pytest.mark.host  # Requires a Git checkout.
@pytest.mark.usefixtures("unpublished")
def test_sources_without_a_test_record_are_rejected_before_anything_is_built(
    release: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record, "RECORD", "tests/no-record.json")
    monkeypatch.setattr(release, "make", lambda *targets: pytest.fail("the release started"))
    monkeypatch.setattr("sys.argv", ["build.py", __version__, "--key", "ID"])
    with pytest.raises(SystemExit, match=r"missing tests: .* podman .*\n.*SUITE=all"):
        release.main()
    notes = release.format_notes(record.Record(), trial=True)
    assert notes.startswith(f"# Skep {__version__}\n")
    assert "| podman | missing |" in notes


@pytest.mark.slow
@pytest.mark.host  # Requires a Git checkout.
@pytest.mark.usefixtures("unpublished")
@pytest.mark.parametrize(("status", "error"), [("", "check"), ("?? new.py", "uncommitted")])
def test_uncommitted_files_and_failing_checks_stop_a_release_with_a_complete_record(
    status: str, error: str, release: ModuleType, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "make").symlink_to("/bin/false")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(record.Record, "list_problems", lambda self, waived: ())
    monkeypatch.setattr(release, "git", lambda *arguments: status)
    output = tmp_path / "release"
    monkeypatch.setattr("sys.argv", ["build.py", __version__, "--key=ID", f"--folder={output}"])
    with pytest.raises((SystemExit, subprocess.CalledProcessError), match=error):
        release.main()
    assert not output.exists()


@pytest.mark.slow
@pytest.mark.host  # Requires a Git checkout.
def test_notes_link_to_the_site_and_name_the_commit(
    release: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    section = "- [A](docs/reference/stability.md#upgrades), [B](docs/guides/)"
    monkeypatch.setattr(release, "changelog_sections", lambda: {__version__: section})
    notes = release.format_notes(record.Record(), trial=False)
    assert "[A](site/reference/stability.html#upgrades), [B](site/index.html)" in notes
    assert release.git("rev-parse", "HEAD").strip() in notes


def test_license_is_copied_if_it_exists(
    release: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(release.wheels, "LICENSE", tmp_path / "LICENSE")
    release.wheels.add_license(tmp_path / "copy")
    assert not (tmp_path / "copy").exists()
    (tmp_path / "LICENSE").write_text("terms")
    release.wheels.add_license(tmp_path / "copy")
    assert (tmp_path / "copy").read_text() == "terms"


def test_earlier_releases_must_name_their_commits(
    release: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert all(release.earlier_commits().values())
    monkeypatch.setattr(
        release, "changelog_sections", lambda: {__version__: "\n- New.", "0.0.9": "\n- Old."}
    )
    assert list(release.problems(__version__)) == [
        "CHANGELOG.md: section 0.0.9 is missing the line 'Commit `ID`.'"
    ]


def test_index_is_reproducible(release: ModuleType, release_dir: Path) -> None:
    def build_index() -> dict[str, bytes]:
        release.index(release_dir, EPOCH)
        return {path.name: path.read_bytes() for path in release_dir.iterdir()}

    first = build_index()
    assert b"Date: Fri, 15 Jan 2027 08:00:00 GMT\n" in first["Release"]
    assert build_index() == first


def test_checksums_cover_all_files(release: ModuleType, release_dir: Path) -> None:
    (release_dir / "site").mkdir()
    (release_dir / "site/index.html").write_text("a page")
    release.add_sums(release_dir)
    check = ("sha256sum", "--check", "--strict", release.SUMS)
    result = subprocess.run(check, cwd=release_dir, check=True, capture_output=True, text=True)
    assert result.stdout == "site/index.html: OK\nskep_0.1.0_all.deb: OK\n"


@pytest.mark.host("gpg", "apt-get")
def test_apt_accepts_the_signed_repository_and_rejects_a_modified_one(
    release: ModuleType, release_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "gpg"
    home.mkdir(mode=0o700)
    monkeypatch.setenv("GNUPGHOME", str(home))
    generate_key = ("gpg", "--batch", "--quiet", "--passphrase", "", "--quick-generate-key")
    subprocess.run(
        (*generate_key, "release-test", "ed25519", "sign"), check=True, capture_output=True
    )
    release.index(release_dir, EPOCH)
    release.add_sums(release_dir)
    release.sign(release_dir, "release-test")
    subprocess.run(("gpgconf", "--kill", "all"), check=True)

    assert "Candidate: 0.1.0" in apt_policy(release_dir, tmp_path / "first")
    packages = release_dir / "Packages"
    packages.write_text(packages.read_text().replace("0.1.0", "0.1.1"))
    (release_dir / "Packages.gz").unlink()
    with pytest.raises(subprocess.CalledProcessError):
        apt_policy(release_dir, tmp_path / "second")


def apt_policy(source: Path, state: Path) -> str:
    """Return the output of `apt-cache policy skep` with `source` as the only repository."""
    for name in ("lists/partial", "cache/archives/partial", "etc"):
        (state / name).mkdir(parents=True)
    (state / "status").touch()
    line = f"deb [signed-by={source / 'skep.asc'}] file:{source} ./\n"
    (state / "etc/sources.list").write_text(line)
    options = (
        f"Dir::State={state}",
        f"Dir::State::lists={state / 'lists'}",
        f"Dir::State::status={state / 'status'}",
        f"Dir::Cache={state / 'cache'}",
        f"Dir::Etc::sourcelist={state / 'etc/sources.list'}",
        "Dir::Etc::sourceparts=/dev/null",
        "APT::Sandbox::User=",
        "APT::Update::Error-Mode=any",
    )
    args = [arg for option in options for arg in ("-o", option)]
    for command in (("apt-get", "-q", "update"), ("apt-cache", "policy", "skep")):
        result = subprocess.run((*command, *args), check=True, capture_output=True, text=True)
    return result.stdout
