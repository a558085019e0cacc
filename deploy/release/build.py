"""Build all release artifacts into a directory that also serves as an apt repository.

    python deploy/release/build.py VERSION [--key KEY | --trial] [--arch amd64]... [--folder DIR]
        [--without SUITE]...

The build is reproducible for a given commit, except for the signatures and the tarballs, which
bundle Debian's current Python.
"""

from __future__ import annotations

import argparse
import email.utils
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT), str(ROOT / "deploy/image")]

import wheels  # noqa: E402

from skep import __version__  # noqa: E402
from tests.record import Record  # noqa: E402

SUMS = "SHA256SUMS"
NOTES = "RELEASE-NOTES.md"
# The public key that users install on their machines.
KEY = "skep.asc"
# Matches artifact names that include a version, which would need updating for every release.
_NAMED = re.compile(r"\bskep[_-]v?\d+\.\d+\.\d+")
_NO_LICENSE = "Skep does not have a license yet"
_COMMIT = re.compile(r"^Commit `([0-9a-f]{40})`", re.MULTILINE)


def git(*args: str) -> str:
    """Run a git command in this repository and return its output."""
    command = ("git", "-C", ROOT, *args)
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def make(*targets: str) -> None:
    """Run make without passing on the ARGS that were meant for this script."""
    subprocess.run(("make", "-C", ROOT, "--no-print-directory", *targets, "ARGS="), check=True)


def changelog_sections() -> dict[str, str]:
    """Return the sections of CHANGELOG.md by version, latest first."""
    sections = re.split(r"^## ", (ROOT / "CHANGELOG.md").read_text(), flags=re.MULTILINE)
    return {section.partition("\n")[0]: section for section in sections[1:]}


def release_commits() -> dict[str, str]:
    """Return the commit of each version in CHANGELOG.md, latest first, or "" if it lists none."""
    matches = {version: _COMMIT.search(text) for version, text in changelog_sections().items()}
    return {version: line[1] if line else "" for version, line in matches.items()}


def earlier_commits() -> dict[str, str]:
    """Return `release_commits` without the current version."""
    return {name: commit for name, commit in release_commits().items() if name != __version__}


def problems(version: str) -> Iterator[str]:
    """Yield each problem that blocks a release of this version."""
    if not version:
        yield f"VERSION= is required; skep/__init__.py has {__version__}"
        return
    if version != __version__:
        yield f"skep/__init__.py has version {__version__}, not {version}"
    if "version" in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]:
        yield "pyproject.toml sets its own version; remove it"
    if "\n- " not in changelog_sections().get(version, ""):
        yield f"CHANGELOG.md is missing a '## {version}' section that lists the changes"
    for earlier, commit in earlier_commits().items():
        if not commit:
            yield f"CHANGELOG.md: section {earlier} is missing the line 'Commit `ID`.'"
    if wheels.LICENSE.exists() and _NO_LICENSE in (ROOT / "README.md").read_text():
        yield f"README.md says '{_NO_LICENSE}', but LICENSE exists; update README.md"
    for path in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), ROOT / "deploy/site/index.md"):
        for match in _NAMED.finditer(path.read_text()):
            yield f"{path.relative_to(ROOT)}: {match[0]}: use skep_*, which matches any version"


def build(directory: Path, archs: list[str]) -> None:
    """Build the packages, the tarballs, the wheel, the source archive and the website."""
    package = (sys.executable, ROOT / "deploy/package/build.py", f"--folder={directory}")
    subprocess.run((*package, *(f"--arch={arch}" for arch in archs)), check=True)
    with tempfile.TemporaryDirectory() as work:
        wheels.build(Path(work))
        [wheel] = Path(work).glob("skep-*.whl")
        shutil.copy2(wheel, directory)
    name = f"skep-{__version__}"
    git("archive", f"--prefix={name}/", f"--output={directory / f'{name}.tar.gz'}", "HEAD")
    make("site")
    shutil.copytree(ROOT / "build/site", directory / "site")
    for target in (directory, directory / "site"):
        wheels.add_license(target / wheels.LICENSE.name)


def format_notes(record: Record, *, trial: bool) -> str:
    """Return the release notes: this version's section of CHANGELOG.md, and the test results."""
    changes = changelog_sections()[__version__].strip()
    changes = re.sub(r"\]\(docs/([\w/-]+)\.md", r"](site/\1.html", changes)
    # The site has no pages for directories, but its home page lists their contents.
    changes = re.sub(r"\]\(docs/[\w/-]*\)", "](site/index.html)", changes)
    explanation = (
        f"Built from commit `{git('rev-parse', 'HEAD').strip()}`. Results from other commits count "
        "only if the files that they depend on have the same hash.\n\n"
    )
    warning = "This is a trial build, which does not require passing tests.\n\n" if trial else ""
    return f"# Skep {changes}\n\n## Test results\n\n{warning}{explanation}{record.format_tables()}"


def digest(path: Path) -> str:
    """Return the SHA-256 digest of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def index(directory: Path, epoch: int) -> None:
    """Write the apt index: Packages lists the .deb files, and Release holds its checksums."""
    entries, archs = [], set()
    for path in sorted(directory.glob("*.deb")):
        control = subprocess.run(("dpkg-deb", "-f", path), check=True, capture_output=True).stdout
        fields = control.decode().strip()
        archs.update(re.findall(r"^Architecture: (.*)", fields, re.MULTILINE))
        size = path.stat().st_size
        file_fields = f"Filename: ./{path.name}\nSize: {size}\nSHA256: {digest(path)}\n"
        entries.append(f"{fields}\n{file_fields}")
    packages = directory / "Packages"
    packages.write_text("\n".join(entries))
    compressed = directory / "Packages.gz"
    # The output of Python's gzip module depends on its version.
    subprocess.run(("gzip", "--best", "--no-name", "--keep", "--force", packages), check=True)
    sums = "".join(f" {digest(p)} {p.stat().st_size} {p.name}\n" for p in (packages, compressed))
    (directory / "Release").write_text(
        f"Origin: Skep\nLabel: Skep\nArchitectures: {' '.join(sorted(archs))}\n"
        f"Date: {email.utils.formatdate(epoch, usegmt=True)}\nSHA256:\n{sums}"
    )


def add_sums(directory: Path) -> None:
    """Write the checksums of all files in sha256sum format."""
    paths = sorted(path for path in directory.rglob("*") if path.is_file())
    lines = [f"{digest(path)}  {path.relative_to(directory)}\n" for path in paths]
    (directory / SUMS).write_text("".join(lines))


def sign(directory: Path, key: str) -> None:
    """Sign the apt repository and the checksums, and export the public key."""
    gpg = ("gpg", "--batch", "--yes", "--armor", "--local-user", key)
    release, sums = directory / "Release", directory / SUMS
    subprocess.run((*gpg, "--output", directory / "InRelease", "--clearsign", release), check=True)
    subprocess.run((*gpg, "--output", f"{sums}.asc", "--detach-sign", sums), check=True)
    subprocess.run((*gpg, "--output", directory / KEY, "--export", key), check=True)


def main() -> None:
    """Check the sources and their test record, and then build and sign."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("version")
    parser.add_argument("--key", default="", help="GPG signing key, by ID or email address")
    parser.add_argument(
        "--trial", action="store_true", help="do not require checks, test results or a key"
    )
    parser.add_argument(
        "--without",
        action="append",
        metavar="SUITE",
        help="accept that this test suite could not run",
    )
    parser.add_argument(
        "--arch",
        action="append",
        choices=wheels.MACHINES,
        help="architecture to build for (default: all)",
    )
    parser.add_argument(
        "--folder", dest="directory", type=Path, help="output directory (default: dist/VERSION)"
    )
    args = parser.parse_args()
    published = release_commits().get(args.version)
    # Without --folder, even a trial build would replace the published directory.
    if published and not (args.trial and args.directory):
        sys.exit(
            f"release: {args.version} has been released; to rebuild it, run `git checkout "
            f"{published}` first, or else raise the version in skep/__init__.py"
        )
    errors = list(problems(args.version))
    if git("status", "--porcelain", "--untracked-files=normal"):
        errors.append(
            "there are uncommitted changes, which would be missing from the source archive"
        )
    if not args.key and not args.trial:
        errors.append(
            "KEY= is required: specify the GPG signing key, or use ARGS=--trial for a trial build"
        )
    record = Record(ROOT)
    if not args.trial:
        errors += record.list_problems(args.without or ())
    if errors:
        sys.exit("\n".join(f"release: {error}" for error in errors))
    if not args.trial:
        make("check")
    epoch = os.environ.setdefault("SOURCE_DATE_EPOCH", git("log", "-1", "--format=%ct").strip())
    directory = (args.directory or ROOT / "dist" / args.version).resolve()
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    build(directory, args.arch or [])
    (directory / NOTES).write_text(format_notes(record, trial=args.trial))
    index(directory, int(epoch))
    add_sums(directory)
    if args.key:
        sign(directory, args.key)
    print(f"{directory}: {sum(1 for path in directory.iterdir())} files and directories")
    if not wheels.LICENSE.exists():
        print("the license is missing, so this release cannot be redistributed; add a LICENSE file")
    commit = git("rev-parse", "HEAD").strip()
    print(
        "after publishing, add this line to the release's section of CHANGELOG.md: Commit "
        f"`{commit}`."
    )


if __name__ == "__main__":
    main()
