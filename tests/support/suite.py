"""Unpacks packages of another Debian suite and runs commands with them.

This lets tests use libraries and daemons that are newer or older than the host's. In a single test:

    root = suite_root("sid", ["libnftables1"])
    subprocess.run(with_suite(root, "python3", "-c", ...))

For a whole pytest run:

    python -m tests.support.suite sid docker.io -- .venv/bin/python -m pytest tests/...

Nothing is installed. The packages come from the host's mirror, and apt verifies their signatures.
The unpacked root is stored in the user's cache directory and never refreshed; delete it to get
newer packages.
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
# Debian's top-level symlinks into /usr. Packages of older suites still install files there.
_MERGED = ("bin", "lib", "lib32", "lib64", "sbin")
_NETWORK_TIMEOUT_S = 30
# The conventional exit status of a skipped test.
UNAVAILABLE = 77
UNAVAILABLE_PREFIX = "download unavailable: "


class Unavailable(Exception):
    """The packages cannot be downloaded. As a skip reason, it marks a test run as incomplete."""

    def __str__(self) -> str:
        """Return the message, with the prefix that the test runner looks for."""
        return UNAVAILABLE_PREFIX + super().__str__()


def suite_root(suite: str, packages: Sequence[str], arch: str = "") -> Path:
    """Return a directory in which these packages and their dependencies are unpacked.

    `arch` defaults to the host's architecture. The first call takes up to a minute.

    Raises:
        Unavailable: The packages cannot be downloaded.
    """
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "skep-tests"
    name = arch + hashlib.sha256(" ".join(sorted(packages)).encode()).hexdigest()[:12]
    root = cache / f"{suite}-{name}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / f"{root.name}.lock").open("w") as lock:
        # Lock so that parallel tests download only once.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            with tempfile.TemporaryDirectory(dir=cache) as directory:
                _make(Path(directory), suite, packages, arch).rename(root)
    return root


def with_suite(root: Path, *command: str) -> tuple[str, ...]:
    """Wrap a command so that it runs with the suite's binaries and libraries. Requires root.

    The suite's /usr is overlaid on the host's, for the command and its children only. All other
    paths are the host's, and later host mounts are visible.
    """
    script = 'mount -t overlay -o "lowerdir=$0/usr:/usr" skep-suite /usr && exec "$@"'
    return ("unshare", "--mount", "--propagation", "slave", "sh", "-c", script, str(root), *command)


def versions(root: Path) -> dict[str, str]:
    """Return the versions of the unpacked packages, by name."""
    lines = (root / "packages").read_text().splitlines()
    return dict(line.split(" ", 1) for line in lines)


def _make(directory: Path, suite: str, packages: Sequence[str], arch: str) -> Path:
    if shutil.which("apt-get") is None or not _KEYRING.exists():
        raise Unavailable(
            f"requires apt and the Debian archive keyring to download packages of {suite}"
        )
    for name in ("lists/partial", "archives/partial", "etc", "root/usr"):
        (directory / name).mkdir(parents=True)
    # With no package marked as installed, apt downloads all dependencies.
    (directory / "status").touch()
    source = f"deb [signed-by={_KEYRING}] {archive()} {suite} main\n"
    (directory / "sources.list").write_text(source)
    foreign = ("-o", f"APT::Architecture={arch}") if arch else ()
    apt = ("apt-get", "-qq", *_options(directory), *foreign)
    _run(suite, *apt, "update")
    _run(suite, *apt, "install", "--yes", "--download-only", "--no-install-recommends", *packages)
    root = directory / "root"
    for name in _MERGED:
        (root / "usr" / name).mkdir()
        (root / name).symlink_to(f"usr/{name}")
    debs = sorted((directory / "archives").glob("*.deb"))
    for package in debs:
        _unpack(package, root)
    show_command = ("dpkg-deb", "--show", "--showformat", "${Package} ${Version}\n")
    (root / "packages").write_text("".join(_run(suite, *show_command, str(deb)) for deb in debs))
    return root


def _options(directory: Path) -> Iterator[str]:
    settings = {
        "Dir::Etc::sourcelist": directory / "sources.list",
        "Dir::Etc::sourceparts": "/dev/null",
        "Dir::Etc::preferences": "/dev/null",
        "Dir::Etc::preferencesparts": "/dev/null",
        "Dir::State": directory,
        "Dir::State::lists": directory / "lists",
        "Dir::State::status": directory / "status",
        "Dir::Cache": directory,
        "Dir::Cache::archives": directory / "archives",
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
    """Return the URL of the host's Debian mirror, which also serves the other suites."""
    release = dict(
        line.split("=", 1) for line in Path("/etc/os-release").read_text().splitlines() if line
    )
    codename = release.get("VERSION_CODENAME", "")
    uris = _run("Debian", "apt-get", "--print-uris", "update")
    match = re.search(rf"^'(\S+)/dists/{re.escape(codename)}/InRelease'", uris, re.MULTILINE)
    if release.get("ID") != "debian" or match is None:
        raise Unavailable("requires Debian to download packages of another suite")
    return match[1]


def _unpack(package: Path, root: Path) -> None:
    """Extract a package's files without running its maintainer scripts."""
    files = subprocess.Popen(["dpkg-deb", "--fsys-tarfile", package], stdout=subprocess.PIPE)
    with files:
        tar = ("tar", "--extract", "--keep-directory-symlink", "--directory", str(root))
        subprocess.run(tar, stdin=files.stdout, check=True)
    assert files.returncode == 0, package


def _run(suite: str, *command: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        errors = (line for line in result.stderr.splitlines() if line.startswith("E: "))
        reason = next(errors, f"{command[0]} failed")
        raise Unavailable(f"failed to download packages of {suite}: {reason}")
    return result.stdout


def main() -> int:
    """Run a command with the packages of a suite. Return UNAVAILABLE if the download fails."""
    separator = sys.argv.index("--") if "--" in sys.argv else 0
    suite, *packages = sys.argv[1:separator] or [""]
    if not packages or os.geteuid() != 0:
        print(
            "usage (as root): python -m tests.support.suite SUITE PACKAGE... -- COMMAND...",
            file=sys.stderr,
        )
        return 2
    try:
        root = suite_root(suite, packages)
    except Unavailable as error:
        print(f"skipped: {error}")
        return UNAVAILABLE
    unpacked = versions(root)
    print(f"{suite}:", ", ".join(f"{name} {unpacked[name]}" for name in packages), flush=True)
    command = with_suite(root, *sys.argv[separator + 1 :])
    os.execvp(command[0], command)


if __name__ == "__main__":
    sys.exit(main())
