"""All files of a release, in a folder that is an apt source as well.

    python deploy/release/build.py VERSION [--key KEY | --trial] [--arch amd64]... [--folder FOLDER]

The same commit gives the same files anywhere and at any time, except for signatures, and for the
archives: these contain the Python that Debian has at that time.
"""

from __future__ import annotations

import argparse
import email.utils
import gzip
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

SUMS = "SHA256SUMS"
# The public key, for users' machines.
KEY = "skep.asc"
# Names of Skep's files with a version, which would be another place to change.
_NAMED = re.compile(r"\bskep[_-]v?\d+\.\d+\.\d+")
_NO_LICENSE = "Skep does not have a license yet"
_COMMIT = re.compile(r"^Commit `([0-9a-f]{40})`", re.MULTILINE)


def git(*words: str) -> str:
    """What a git command prints about this repository."""
    command = ("git", "-C", ROOT, *words)
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def make(*targets: str) -> None:
    """Run make, without the ARGS that were meant for this program."""
    subprocess.run(("make", "-C", ROOT, "--no-print-directory", *targets, "ARGS="), check=True)


def changes() -> dict[str, str]:
    """The sections of CHANGELOG.md by their versions, the newest first."""
    sections = re.split(r"^## ", (ROOT / "CHANGELOG.md").read_text(), flags=re.MULTILINE)
    return {each.partition("\n")[0]: each for each in sections[1:]}


def earlier_commits() -> dict[str, str]:
    """The commits of the releases before this one by their versions, the newest first; "" where
    CHANGELOG.md names none. Tests of upgrades build the release before from its commit."""
    found = {version: _COMMIT.search(text) for version, text in changes().items()}
    found.pop(__version__, None)
    return {version: line[1] if line else "" for version, line in found.items()}


def problems(version: str) -> Iterator[str]:
    """What is missing for a release of this version."""
    if not version:
        yield f"VERSION= is missing; skep/__init__.py has {__version__}"
        return
    if version != __version__:
        yield f"skep/__init__.py has version {__version__}, not {version}"
    if "version" in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]:
        yield "pyproject.toml has a version of its own; remove it"
    if "\n- " not in changes().get(version, ""):
        yield f"CHANGELOG.md lacks a section '## {version}' with what is new"
    for earlier, commit in earlier_commits().items():
        if not commit:
            yield f"CHANGELOG.md: section {earlier} lacks the line 'Commit `ID`.' of that release"
    if wheels.LICENSE.exists() and _NO_LICENSE in (ROOT / "README.md").read_text():
        yield f"README.md says '{_NO_LICENSE}', but there is one; name it there"
    for path in (ROOT / "README.md", *(ROOT / "docs").glob("*.md"), ROOT / "deploy/site/index.md"):
        for found in _NAMED.finditer(path.read_text()):
            yield f"{path.relative_to(ROOT)}: {found[0]}: write skep_*, which is right for all"


def build(folder: Path, archs: list[str]) -> None:
    """Build the packages, archives, the wheel and the source archive, and add the site."""
    package = (sys.executable, ROOT / "deploy/package/build.py", f"--folder={folder}")
    subprocess.run((*package, *(f"--arch={arch}" for arch in archs)), check=True)
    with tempfile.TemporaryDirectory() as work:
        wheels.build(Path(work))
        [wheel] = Path(work).glob("skep-*.whl")
        shutil.copy2(wheel, folder)
    name = f"skep-{__version__}"
    git("archive", f"--prefix={name}/", f"--output={folder / f'{name}.tar.gz'}", "HEAD")
    make("site")
    shutil.copytree(ROOT / "build/site", folder / "site")
    for place in (folder, folder / "site"):
        wheels.add_license(place / wheels.LICENSE.name)


def digest(path: Path) -> str:
    """The SHA-256 of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def index(folder: Path, epoch: int) -> None:
    """Write what apt reads: Packages describes the packages in the folder, and Release has the
    checksums of that."""
    entries, archs = [], set()
    for path in sorted(folder.glob("*.deb")):
        control = subprocess.run(("dpkg-deb", "-f", path), check=True, capture_output=True).stdout
        fields = control.decode().strip()
        archs.update(re.findall(r"^Architecture: (.*)", fields, re.MULTILINE))
        size = path.stat().st_size
        place = f"Filename: ./{path.name}\nSize: {size}\nSHA256: {digest(path)}\n"
        entries.append(f"{fields}\n{place}")
    packages = folder / "Packages"
    packages.write_text("\n".join(entries))
    packed = folder / "Packages.gz"
    packed.write_bytes(gzip.compress(packages.read_bytes(), mtime=0))
    sums = "".join(f" {digest(p)} {p.stat().st_size} {p.name}\n" for p in (packages, packed))
    (folder / "Release").write_text(
        f"Origin: Skep\nLabel: Skep\nArchitectures: {' '.join(sorted(archs))}\n"
        f"Date: {email.utils.formatdate(epoch, usegmt=True)}\nSHA256:\n{sums}"
    )


def add_sums(folder: Path) -> None:
    """Write the checksums of all files, for sha256sum."""
    paths = sorted(path for path in folder.rglob("*") if path.is_file())
    lines = [f"{digest(path)}  {path.relative_to(folder)}\n" for path in paths]
    (folder / SUMS).write_text("".join(lines))


def sign(folder: Path, key: str) -> None:
    """Sign the apt source and the checksums, and add the public key."""
    gpg = ("gpg", "--batch", "--yes", "--armor", "--local-user", key)
    release, sums = folder / "Release", folder / SUMS
    subprocess.run((*gpg, "--output", folder / "InRelease", "--clearsign", release), check=True)
    subprocess.run((*gpg, "--output", f"{sums}.asc", "--detach-sign", sums), check=True)
    subprocess.run((*gpg, "--output", folder / KEY, "--export", key), check=True)


def main() -> None:
    """Check, test, build and sign."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("version")
    options.add_argument("--key", default="", help="the key of gpg that signs, by id or address")
    options.add_argument("--trial", action="store_true", help="without tests; unsigned without key")
    options.add_argument("--arch", action="append", choices=wheels.MACHINES, help="default: all")
    options.add_argument("--folder", type=Path, help="default: dist/VERSION")
    chosen = options.parse_args()
    found = list(problems(chosen.version))
    if git("status", "--porcelain"):
        found.append("there are changes without a commit, which the source archive would lack")
    if not chosen.key and not chosen.trial:
        found.append("KEY= is missing: the key of gpg that signs; or try it out with ARGS=--trial")
    if found:
        sys.exit("\n".join(f"release: {each}" for each in found))
    if not chosen.trial:
        make("check", "test", "SUITE=all")
        # The ui suite records it again, and a release must contain the committed one.
        git("checkout", "--", "docs/ui.webp")
    epoch = os.environ.setdefault("SOURCE_DATE_EPOCH", git("log", "-1", "--format=%ct").strip())
    folder = (chosen.folder or ROOT / "dist" / chosen.version).resolve()
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    build(folder, chosen.arch or [])
    index(folder, int(epoch))
    add_sums(folder)
    if chosen.key:
        sign(folder, chosen.key)
    print(f"{folder}: {sum(1 for path in folder.iterdir())} files and folders")
    if not wheels.LICENSE.exists():
        print("the licence is missing, so others may not copy this release; add the file LICENSE")
    commit = git("rev-parse", "HEAD").strip()
    print(f"when it is published, add to its section of CHANGELOG.md: Commit `{commit}`.")


if __name__ == "__main__":
    main()
