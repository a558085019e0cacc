"""Tests that published releases remain the baseline of the compatibility and upgrade tests."""

from __future__ import annotations

import re
import subprocess
from functools import partial
from pathlib import Path

import pytest

from deploy.release import build
from skep.api.descriptors import REMOVED
from tests import samples
from tests.support import baseline, public_names

NAMES = "tests/data/external-names.txt"
RELEASED = """\
cli skep
cli skep ps
cli skep ps {--all -a}
enum Color.COLOR_BLUE 2 blue
enum Color.COLOR_RED 1 red
grpc skep.v1.Control/GetRow Request Row 0
grpc skep.v1.Workers/Session Report Report 3
internal Report
internal Row.counter
internal Workers
log-key task
message Report
message Report.load 1 int
message Row
message Row.color 1 Color
message Row.counter 2 int
stack-file {command image}
stack-file {command user}
"""
# The package records the version that was requested, and the source that it was built from.
MAKEFILE = """\
release:
\tmkdir -p $(lastword $(ARGS)) && (echo $(VERSION); cat source) > $(lastword $(ARGS))/skep.deb
\ttouch $(lastword $(ARGS))/SHA256SUMS
"""


def list_violations() -> list[str]:
    """Return the changes since the published releases that docs/reference/stability.md forbids."""
    violations = []
    current = set((build.ROOT / NAMES).read_text().splitlines())
    for age, (version, commit) in enumerate(baseline.list_baselines().items()):
        for path in (f"tests/data/release-{version}.tar.xz", f"tests/data/messages-{version}.xz"):
            if build.git("rev-parse", f"{commit}:{path}") != build.git("hash-object", path):
                violations.append(f"restore {path}")
        released = set(build.git("show", f"{commit}:{NAMES}").splitlines())
        for field in public_names.list_unreserved(released, current, REMOVED):
            violations.append(f"reserve the number of {field}")
        if age == 0:
            if (internal := build.ROOT / f"tests/data/internal-{version}.txt").exists():
                released.update(internal.read_text().splitlines())
            changes = (build.ROOT / "CHANGELOG.md").read_text().partition(f"## {version}\n")[0]
            for name in public_names.list_unannounced(released, current, changes):
                violations.append(f"name `{name}` in CHANGELOG.md")
    return violations


@pytest.mark.host
def test_changes_since_published_releases_follow_the_policy() -> None:
    is_shallow = build.git("rev-parse", "--is-shallow-repository").strip() == "true"
    is_snapshot = not build.git("log", "-1", "--format=%P").strip()
    if is_shallow or is_snapshot:
        pytest.skip("requires the full Git history")
    assert list_violations() == []


def edit_names(pattern: str, replacement: str) -> tuple[set[str], set[str]]:
    """Return the released names before and after an edit."""
    edited = re.sub(pattern, replacement, RELEASED)
    assert edited != RELEASED
    return set(RELEASED.splitlines()), set(edited.splitlines())


@pytest.mark.parametrize(
    ("pattern", "replacement", "name"),
    [
        ("skep ps", "skep list", "skep ps"),
        ("--all -a", "--every", "--all"),
        ("--all -a", "--all", "-a"),
        ("command user", "user", "command"),
        ("command user", "command", "user"),
        (".*COLOR_RED.*", "", "COLOR_RED"),
        (".*Row.*", "", "GetRow"),
        (".*Color.*", "", "Row.color"),
        ("1 Color", "1 [Color]", "Row.color"),
        ("log-key task", "internal Row.color", "Row.color"),
    ],
)
def test_public_change_needs_a_changelog_entry(pattern: str, replacement: str, name: str) -> None:
    old, new = edit_names(pattern, replacement)
    assert public_names.list_unannounced(old, new, f"{name} and `{name}s`") == [name]
    assert public_names.list_unannounced(old, new, f"- `{name}` was removed.") == []


@pytest.mark.parametrize("name", ["counter", "load", "Workers", "log-key"])
def test_internal_change_needs_no_changelog_entry(name: str) -> None:
    assert public_names.list_unannounced(*edit_names(f".*{name}.*", ""), "") == []


@pytest.mark.parametrize(
    ("pattern", "replacement", "expected"),
    [
        (".*counter.*", "", "Row.counter = 2"),
        ("counter", "total", "Row.counter = 2"),
        (".*BLUE.*", "", "Color.COLOR_BLUE = 2"),
    ],
)
def test_numbers_are_never_reused(pattern: str, replacement: str, expected: str) -> None:
    assert public_names.list_unreserved(*edit_names(pattern, replacement), {}) == [expected]
    reserved = {"Row": (2,), "Color": (2,)}
    assert public_names.list_unreserved(*edit_names(f".*{pattern}.*", ""), reserved) == []


class Project:
    """A Git repository that stands in for Skep's, at the last commit of 0.4.0."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root, self._monkeypatch = root, monkeypatch
        monkeypatch.setattr(build, "ROOT", root)
        (root / "tests/data").mkdir(parents=True)
        build.git("init", "--quiet")
        for name in ("release-0.4.0.tar.xz", "messages-0.4.0.xz"):
            (root / "tests/data" / name).write_text("sample")
        (root / NAMES).write_text(RELEASED)
        (root / "Makefile").write_text(MAKEFILE)
        self.released = self.commit("0.4.0", "## 0.4.0\n")

    def commit(self, version: str, changelog: str) -> str:
        """Commit the source of a version, and return the commit's ID."""
        self._monkeypatch.setattr(baseline, "__version__", version)
        (self.root / "source").write_text(f"source of {version}")
        (self.root / "CHANGELOG.md").write_text(changelog)
        build.git("add", ".")
        author = ("-c", "user.name=test", "-c", "user.email=test@example.org")
        build.git(*author, "commit", "--quiet", "--no-gpg-sign", "-m", version)
        return build.git("rev-parse", "HEAD").strip()

    def publish(self, *, next_version: str = "") -> None:
        """Record the commit of 0.4.0, and optionally start the next version."""
        heading = f"## {next_version}\n" if next_version else ""
        self.commit(
            next_version or "0.4.0", f"{heading}## 0.4.0\nCommit `{self.released}`.\n`skep ps`"
        )


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    return Project(tmp_path / "project", monkeypatch)


def build_upgrade(directory: Path) -> baseline.Upgrade:
    return baseline.build_upgrade(partial(baseline.build_release, directory))


@pytest.mark.slow
def test_upgrade_starts_from_the_commit_of_the_previous_release(
    project: Project, tmp_path: Path
) -> None:
    project.publish(next_version="0.5.0")
    upgrade = build_upgrade(tmp_path)
    assert (upgrade.old_version, upgrade.new_version) == ("0.4.0", "0.5.0")
    assert upgrade.old_package.read_text() == "0.4.0\nsource of 0.4.0"
    assert upgrade.new_package.read_text() == "0.5.0\nsource of 0.5.0"


def test_only_complete_builds_of_the_same_commit_are_reused(
    project: Project, tmp_path: Path
) -> None:
    package = baseline.build_release(tmp_path) / "skep.deb"
    package.write_text("cached")
    assert (baseline.build_release(tmp_path) / "skep.deb").read_text() == "cached"
    package.with_name("SHA256SUMS").unlink()
    assert (baseline.build_release(tmp_path) / "skep.deb").read_text().endswith("source of 0.4.0")
    project.publish(next_version="0.5.0")
    assert (baseline.build_release(tmp_path) / "skep.deb").read_text().endswith("source of 0.5.0")


def test_missing_commit_is_an_error(project: Project, tmp_path: Path) -> None:
    project.commit("0.5.0", "## 0.5.0\n## 0.4.0\n")
    with pytest.raises(AssertionError, match=r"no commit for 0\.4\.0"):
        build_upgrade(tmp_path)


def test_samples_of_a_published_version_are_not_regenerated(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(samples, "write_samples", lambda: pytest.fail("it wrote samples"))
    baseline.check_unreleased()
    project.publish()
    with pytest.raises(SystemExit, match=r"0\.4\.0 has been released"):
        samples.main()
    project.publish(next_version="0.5.0")
    baseline.check_unreleased()


@pytest.mark.slow
def test_changes_to_the_baseline_are_detected(project: Project) -> None:
    project.publish(next_version="0.5.0")
    assert list_violations() == []
    (project.root / NAMES).write_text(re.sub(".*(skep ps|counter).*", "", RELEASED))
    (project.root / "tests/data/messages-0.4.0.xz").write_text("regenerated")
    assert list_violations() == [
        "restore tests/data/messages-0.4.0.xz",
        "reserve the number of Row.counter = 2",
        "name `skep ps` in CHANGELOG.md",
    ]
    (project.root / "tests/data/messages-0.4.0.xz").unlink()
    with pytest.raises(subprocess.CalledProcessError):
        list_violations()
