"""Packages of another Debian suite, unpacked beside the machine's own, and programs run with them.

Tests thus meet libraries and daemons that are newer (or older) than the machine's. One test does:

    root = suite_root("sid", ["libnftables1"])
    subprocess.run(with_suite(root, "python3", "-c", ...))

or all of pytest runs with them:

    python -m tests.support.suite sid docker.io -- .venv/bin/python -m pytest tests/...

Nothing is installed. The packages come from the mirror that the machine's own come from, and apt
verifies their signatures. A root stays in the user's cache folder and is used again as it is; for
newer packages, remove that folder.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

_KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
# Debian's folders that are links into /usr; packages of older suites still have files below them.
_MERGED = ("bin", "lib", "lib32", "lib64", "sbin")
_NETWORK_TIMEOUT_S = 30
# The conventional exit status of a skipped test.
UNAVAILABLE = 77


class Unavailable(Exception):
    """The packages can't be downloaded; the message is the reason to skip a test."""


def suite_root(suite: str, packages: Sequence[str], arch: str = "") -> Path:
    """The folder with these packages and their dependencies, unpacked, for this machine or
    another `arch`. The first call takes up to a minute. Raises Unavailable."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "skep-tests"
    name = arch + hashlib.sha256(" ".join(sorted(packages)).encode()).hexdigest()[:12]
    root = cache / f"{suite}-{name}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / f"{root.name}.lock").open("w") as lock:
        # Parallel tests download only once.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            with tempfile.TemporaryDirectory(dir=cache) as folder:
                _make(Path(folder), suite, packages, arch).rename(root)
    return root


def with_suite(root: Path, *command: str) -> tuple[str, ...]:
    """A command line that runs `command` as root with the suite's programs and libraries: its
    /usr is mounted over the machine's, for this process and its children only. All other paths
    are the machine's, and later mounts are visible."""
    script = 'mount -t overlay -o "lowerdir=$0/usr:/usr" skep-suite /usr && exec "$@"'
    return ("unshare", "--mount", "--propagation", "slave", "sh", "-c", script, str(root), *command)


def versions(root: Path) -> dict[str, str]:
    """The versions of the unpacked packages."""
    lines = (root / "packages").read_text().splitlines()
    return dict(line.split(" ", 1) for line in lines)


def _make(folder: Path, suite: str, packages: Sequence[str], arch: str) -> Path:
    if shutil.which("apt-get") is None or not _KEYRING.exists():
        raise Unavailable(f"needs apt and Debian's keys, for packages of {suite}")
    for name in ("lists/partial", "archives/partial", "etc", "root/usr"):
        (folder / name).mkdir(parents=True)
    # With no package marked as installed, apt downloads all dependencies.
    (folder / "status").touch()
    source = f"deb [signed-by={_KEYRING}] {archive()} {suite} main\n"
    (folder / "sources.list").write_text(source)
    foreign = ("-o", f"APT::Architecture={arch}") if arch else ()
    apt = ("apt-get", "-qq", *_options(folder), *foreign)
    _run(suite, *apt, "update")
    _run(suite, *apt, "install", "--yes", "--download-only", "--no-install-recommends", *packages)
    root = folder / "root"
    for name in _MERGED:
        (root / "usr" / name).mkdir()
        (root / name).symlink_to(f"usr/{name}")
    found = sorted((folder / "archives").glob("*.deb"))
    for package in found:
        _unpack(package, root)
    shown = ("dpkg-deb", "--show", "--showformat", "${Package} ${Version}\n")
    (root / "packages").write_text("".join(_run(suite, *shown, str(each)) for each in found))
    return root


def _options(folder: Path) -> Iterator[str]:
    settings = {
        "Dir::Etc::sourcelist": folder / "sources.list",
        "Dir::Etc::sourceparts": "/dev/null",
        "Dir::Etc::preferences": "/dev/null",
        "Dir::Etc::preferencesparts": "/dev/null",
        "Dir::State": folder,
        "Dir::State::lists": folder / "lists",
        "Dir::State::status": folder / "status",
        "Dir::Cache": folder,
        "Dir::Cache::archives": folder / "archives",
        "APT::Sandbox::User": "root",
        "APT::Update::Post-Invoke": "",
        "Acquire::Languages": "none",
        "Acquire::Retries": 1,
        "Acquire::http::Timeout": _NETWORK_TIMEOUT_S,
        "Acquire::https::Timeout": _NETWORK_TIMEOUT_S,
    }
    for name, value in settings.items():
        yield from ("-o", f"{name}={value}")


def archive() -> str:
    """The mirror that the machine uses; it has the other suites as well."""
    release = dict(
        line.split("=", 1) for line in Path("/etc/os-release").read_text().splitlines() if line
    )
    codename = release.get("VERSION_CODENAME", "")
    uris = _run("Debian", "apt-get", "--print-uris", "update")
    found = re.search(rf"^'(\S+)/dists/{re.escape(codename)}/InRelease'", uris, re.MULTILINE)
    if release.get("ID") != "debian" or found is None:
        raise Unavailable("needs Debian, for packages of another suite")
    return found[1]


def _unpack(package: Path, root: Path) -> None:
    """Unpack its files, without running its scripts."""
    files = subprocess.Popen(["dpkg-deb", "--fsys-tarfile", package], stdout=subprocess.PIPE)
    with files:
        tar = ("tar", "--extract", "--keep-directory-symlink", "--directory", str(root))
        subprocess.run(tar, stdin=files.stdout, check=True)
    assert files.returncode == 0, package


def _run(suite: str, *command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        errors = (line for line in done.stderr.splitlines() if line.startswith("E: "))
        said = next(errors, f"{command[0]} failed")
        raise Unavailable(f"packages of {suite} can't be had here: {said}")
    return done.stdout


def main() -> int:
    """Run a command with packages of a suite. If they can't be downloaded, print a message and
    return UNAVAILABLE; with `--or-installed`, run it with the machine's own."""
    separator = sys.argv.index("--") if "--" in sys.argv else 0
    suite, *packages = sys.argv[1:separator] or [""]
    has_choice = suite == "--or-installed"
    if has_choice:
        suite, *packages = packages or [""]
    if not packages or os.geteuid() != 0:
        print(
            "as root: python -m tests.support.suite SUITE PACKAGE... -- COMMAND...", file=sys.stderr
        )
        return 2
    try:
        root = suite_root(suite, packages)
    except Unavailable as error:
        if has_choice:
            print(f"with the machine's own packages: {error}", flush=True)
            os.execvp(sys.argv[separator + 1], sys.argv[separator + 1 :])
        print(f"skipped: {error}")
        return UNAVAILABLE
    unpacked = versions(root)
    print(f"{suite}:", ", ".join(f"{name} {unpacked[name]}" for name in packages), flush=True)
    command = with_suite(root, *sys.argv[separator + 1 :])
    os.execvp(command[0], command)


if __name__ == "__main__":
    sys.exit(main())
