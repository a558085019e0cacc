"""The published releases that the current source must stay compatible with.

A release is published once its section in CHANGELOG.md names its commit.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from deploy.release import build
from skep import __version__
from skep.domain.compatibility import OLDEST_RELEASE

BUILT_S = 3600.0


class Upgrade(NamedTuple):
    """The two ends of an upgrade."""

    old_version: str
    old_package: Path
    new_version: str
    new_package: Path


def list_baselines() -> dict[str, str]:
    """Return the commit of each published release since `OLDEST_RELEASE`, latest first."""
    commits = build.release_commits()
    versions = list(commits)[: list(commits).index(OLDEST_RELEASE) + 1]
    for version in versions:
        assert commits[version] or version == __version__, (
            f"no commit for {version} in CHANGELOG.md"
        )
    return {version: commits[version] for version in versions if commits[version]}


def get_previous() -> str:
    """Return the release that the current version upgrades from."""
    return next(version for version in list_baselines() if version != __version__)


def check_unreleased() -> None:
    """Exit if the current version has been published."""
    if __version__ in list_baselines():
        sys.exit(
            f"{__version__} has been released, so its samples must not change; raise the version "
            "in skep/__init__.py, and add its section to CHANGELOG.md"
        )


def check_out(commit: str, source: Path) -> None:
    """Create a separate clone of a commit."""
    subprocess.run(("git", "clone", "--quiet", "--no-checkout", build.ROOT, source), check=True)
    subprocess.run(("git", "-C", source, "checkout", "--quiet", commit), check=True)


def build_release(directory: Path, clone: str = "clone", version: str = "") -> Path:
    """Build a release in a separate clone, unless it exists, and return its directory.

    Args:
        directory: The parent directory of all clones and releases.
        clone: The name of the clone.
        version: A published release. Defaults to the current commit.
    """
    commit = list_baselines()[version] if version else build.git("rev-parse", "HEAD").strip()
    output_dir, source = directory / f"release-of-{clone}-{commit[:12]}", directory / clone
    # A build writes the checksums last.
    if (output_dir / "SHA256SUMS").exists():
        return output_dir
    shutil.rmtree(source, ignore_errors=True)
    check_out(commit, source)
    make = ("make", "--no-print-directory", "-C", source, "release")
    options = (
        f"VERSION={version or __version__}",
        f"ARGS=--trial --arch amd64 --folder {output_dir}",
    )
    subprocess.run((*make, *options), check=True, timeout=BUILT_S)
    return output_dir


def build_upgrade(release_of: Callable[..., Path]) -> Upgrade:
    """Return the upgrade from the previous release to the current commit.

    `release_of` is `build_release` without its first argument.
    """
    previous = get_previous()
    [current] = release_of().glob("*.deb")
    [old] = release_of(previous, previous).glob("*.deb")
    return Upgrade(previous, old, __version__, current)
